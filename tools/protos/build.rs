//! Generates the code of each `proto/` directory into `OUT_DIR`. The schema compiler is a library: no `protoc` is
//! needed.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// Directories of schemas, and whether their fields of bytes are `Bytes` and not `Vec<u8>`.
const DIRECTORIES: [(&str, bool); 5] = [
    ("authority/api/proto", false),
    ("edge/api/proto", true),
    ("kv/api/proto", true),
    ("runtime/proto", false),
    ("kv/proto", true),
];

/// The directory whose descriptors gRPC reflection serves.
const REFLECTED: &str = "kv/api/proto";

/// Messages whose derived `Debug` would print a secret.
const SECRET: [&str; 4] = [
    "cinnabar.authority.v1.MachineKey",
    "cinnabar.edge.v1.SecretResponse",
    "cinnabar.edge.v1.TicketKey",
    "cinnabar.edge.v1.TicketKeys",
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    for (directory, has_bytes) in DIRECTORIES {
        let (from, to) = (Path::new("../..").join(directory), out.join(directory));
        println!("cargo:rerun-if-changed={}", from.display());
        let mut schemas = fs::read_dir(&from)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
        schemas.retain(|path| path.extension().is_some_and(|ending| ending == "proto"));
        schemas.sort();
        fs::create_dir_all(&to)?;
        if directory == REFLECTED {
            let mut compiler = protox::Compiler::new([&from])?;
            compiler.include_imports(true).include_source_info(false).open_files(&schemas)?;
            fs::write(to.join("descriptors.binpb"), compiler.encode_file_descriptor_set())?;
        }
        let builder = tonic_prost_build::configure().out_dir(to).skip_debug(SECRET);
        if has_bytes { builder.bytes(".") } else { builder }.compile_fds(protox::compile(schemas, [from])?)?;
    }
    println!("cargo:rustc-env=DIRECTORIES={}", DIRECTORIES.map(|(directory, _)| directory).join(" "));
    Ok(())
}
