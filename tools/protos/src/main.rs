//! `make protos`: writes the Rust code of each `.proto` file next to it.
//!
//! This code is committed, so that a first build does not compile the generator. This crate depends on none of ours: it
//! also builds while they do not fit a changed schema yet.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Each generated file: its place in the project, and its content.
fn generated() -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = Vec::new();
    for directory in env!("DIRECTORIES").split(' ') {
        for entry in fs::read_dir(Path::new(env!("OUT_DIR")).join(directory))? {
            let entry = entry?;
            let place = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(directory).join(entry.file_name());
            files.push((place, fs::read(entry.path())?));
        }
    }
    Ok(files)
}

fn main() -> io::Result<()> {
    // Writing an unchanged file would make cargo build its crate again.
    let mut changed = generated()?.into_iter().filter(|(place, code)| fs::read(place).ok().as_ref() != Some(code));
    changed.try_for_each(|(place, code)| fs::write(place, code))
}

#[test]
fn the_committed_code_is_that_of_the_schemas() {
    let files = generated().unwrap();
    assert!(files.len() >= 5);
    for (place, code) in files {
        assert!(fs::read(&place).ok() == Some(code), "{} is out of date: run `make protos`", place.display());
    }
}
