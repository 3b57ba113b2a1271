//! `make tidy`: rules that compilers and linters do not check. Module docs, lengths, files that may contain unsafe
//! code, dependencies between crates and files, minimum versions, wording, and links between pages.
//!
//! It depends on none of our crates, so it runs in seconds. It prints every violation, and then exits with code 1.

/// Notes a violation unless the condition holds.
macro_rules! require {
    ($found:expr, $holds:expr, $($message:tt)+) => {
        if !$holds {
            $found.push(format!($($message)+));
        }
    };
}

mod circles;
mod links;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use semver::Version;
use toml::Table;

/// Maximum number of lines in one function.
const FUNCTION_LINES_MAX: usize = 70;
/// Maximum number of lines in one source file.
const FILE_LINES_MAX: usize = 1000;

fn main() -> ExitCode {
    let mut found = Vec::new();
    every_file_has_module_docs(&mut found);
    files_and_functions_stay_readable(&mut found);
    unsafe_code_stays_in_its_files_and_every_block_has_a_reason(&mut found);
    services_use_files_and_threads_through_their_modules(&mut found);
    nothing_is_left_for_later(&mut found);
    crates_depend_only_on_lower_layers(&mut found);
    the_fuzzers_lock_files_list_the_dependencies_of_our_crates(&mut found);
    locked_versions_meet_their_minimums(&mut found);
    scripts_can_be_run(&mut found);
    circles::files_have_no_circular_dependencies(&mut found);
    links::every_link_leads_somewhere(&mut found);
    links::the_first_page_is_short(&mut found);
    words::code_and_pages_use_plain_words(&mut found);
    for violation in &found {
        eprintln!("{violation}");
    }
    ExitCode::from(u8::from(!found.is_empty()))
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tools/xtask")
}

/// Every Rust file of the project, by path from its root.
fn sources() -> Vec<(PathBuf, String)> {
    files(".rs")
}

/// Path and text of every file with this ending, except generated ones.
fn files(ending: &str) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut directories = vec![root().to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() && !["target", "var", ".git", "corpus", "artifacts", "proto"].contains(&name.as_str()) {
                directories.push(path);
            } else if name.ends_with(ending) {
                let text = fs::read_to_string(&path).unwrap();
                found.push((path.strip_prefix(root()).unwrap().to_path_buf(), text));
            }
        }
    }
    assert!(found.len() > 20, "the walk found only {} files", found.len());
    found
}

fn table(path: &str) -> Table {
    fs::read_to_string(root().join(path)).unwrap().parse().unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn every_file_has_module_docs(found: &mut Vec<String>) {
    for (path, text) in sources() {
        require!(found, text.starts_with("//!"), "{}: no module doc on top", path.display());
    }
}

fn files_and_functions_stay_readable(found: &mut Vec<String>) {
    for (path, text) in sources() {
        let lines: Vec<&str> = text.lines().collect();
        require!(found, lines.len() <= FILE_LINES_MAX, "{}: {} lines", path.display(), lines.len());
        for (start, line) in lines.iter().enumerate() {
            let indent = line.len() - line.trim_start().len();
            let words: Vec<&str> = line.split_whitespace().collect();
            let is_function = words.iter().take(4).any(|word| *word == "fn") && !line.trim_start().starts_with("//");
            if !is_function {
                continue;
            }
            // A trait method without a body ends at its declaration.
            let ends = |line: &&&str| line.ends_with(';') || line.ends_with('{') || line.ends_with('}');
            if lines[start..].iter().find(ends).is_some_and(|line| line.ends_with(';')) {
                continue;
            }
            let close = format!("{}}}", " ".repeat(indent));
            let length = lines[start..].iter().position(|line| *line == close).map_or(0, |end| end + 1);
            require!(
                found,
                length <= FUNCTION_LINES_MAX,
                "{}:{}: a function of {length} lines",
                path.display(),
                start + 1
            );
        }
    }
}

fn unsafe_code_stays_in_its_files_and_every_block_has_a_reason(found: &mut Vec<String>) {
    // The last three are in no production program: they talk to valgrind, count allocations and seed aws-lc.
    let homes = [
        "abe/src/curve/ffi.rs",
        "edge/provider/src/ffi.rs",
        "edge/provider/src/ffi",
        "runtime/src/allocator.rs",
        "runtime/src/mapped.rs",
        "abe/examples/constant_time.rs",
        "tests/harness/src/allocator.rs",
        "sim/src/faults/entropy.rs",
    ]
    .map(Path::new);
    let own = Path::new("tools/xtask/src/main.rs");
    for (path, text) in sources().into_iter().filter(|(path, _)| path != own) {
        let lines: Vec<&str> = text.lines().collect();
        for (n, line) in lines.iter().enumerate() {
            if !line.contains("unsafe {") {
                continue;
            }
            let is_at_home = homes.iter().any(|home| path.starts_with(home));
            require!(found, is_at_home, "{}: unsafe code is not allowed here", path.display());
            let reason = lines[..n].iter().rev().take(5).any(|line| line.trim_start().starts_with("// SAFETY:"));
            require!(found, reason, "{}:{}: unsafe without a reason", path.display(), n + 1);
        }
    }
}

fn services_use_files_and_threads_through_their_modules(found: &mut Vec<String>) {
    const SIMULATED: [&str; 5] =
        ["authority/src", "authority/key-storage/src", "authority/core/src", "authority/issuer/src", "edge/src"];
    const THREADS: [&str; 3] = ["std::thread", "spawn_blocking", "process::exit"];
    let files = [&THREADS[..], &["std::fs::"][..]].concat();
    for (path, text) in sources() {
        let direct = match path.to_str() {
            // Simulated disks use another engine.
            Some("kv/src/store/sled.rs") => continue,
            Some(path) if path.starts_with("kv/src") => &files[..],
            Some(path) if SIMULATED.iter().any(|service| path.starts_with(service)) => &THREADS[..],
            _ => continue,
        };
        if path.iter().any(|part| part == "tests" || part == "tests.rs" || part == "testing.rs") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (n, line) in code.lines().enumerate().filter(|(_, line)| *line != "use std::fs::TryLockError;") {
            let is_direct = direct.iter().any(|direct| line.contains(*direct));
            require!(found, !is_direct, "{}:{}: use cinnabar_runtime's `fs` and `threads`", path.display(), n + 1);
        }
    }
}

fn nothing_is_left_for_later(found: &mut Vec<String>) {
    let marks = ["TO", "FIX", "XX"].into_iter().zip(["DO", "ME", "X"]).map(|(a, b)| format!("{a}{b}"));
    let marks: Vec<String> = marks.chain(["todo", "unimplemented", "dbg"].map(|name| format!("{name}!("))).collect();
    for (path, text) in sources() {
        for mark in &marks {
            require!(found, !text.contains(mark), "{}: {mark}", path.display());
        }
    }
}

/// Each crate's directory, and those of the crates that it may depend on. They only point to lower layers.
/// `deny.toml` has the rules for other people's crates.
const ARROWS: &[(&str, &str)] = &[
    ("abe", ""),
    ("runtime", ""),
    ("kv/api", "runtime"),
    ("kv", "runtime kv/api"),
    ("keyless", "edge/api"),
    ("keyless/server", "runtime keyless edge/api"),
    ("edge/api", "runtime"),
    ("edge/rustls", "runtime edge/api"),
    ("edge/provider", ""),
    ("edge/terminator", "runtime edge/api edge/rustls"),
    ("edge", "abe runtime kv/api kv keyless edge/api authority/api"),
    ("authority/api", "abe runtime"),
    ("authority/key-storage", "abe runtime kv/api authority/api"),
    ("authority/issuer", "abe runtime authority/api authority/key-storage"),
    ("authority/core", "abe runtime kv/api keyless authority/api authority/key-storage"),
    ("authority", "abe runtime kv/api authority/api authority/key-storage authority/core"),
    ("cli", "abe runtime kv/api kv keyless edge/api edge authority/api"),
];

/// Directory and manifest of every crate of the workspace, by its name.
fn crates() -> BTreeMap<String, (String, Table)> {
    let members = table("Cargo.toml")["workspace"]["members"].as_array().unwrap().clone();
    let read = |member: &toml::Value| {
        let path = member.as_str().unwrap().to_owned();
        let manifest = table(&format!("{path}/Cargo.toml"));
        (manifest["package"]["name"].as_str().unwrap().to_owned(), (path, manifest))
    };
    members.iter().map(read).collect()
}

/// Names of the crates that are linked into a crate, or build it.
fn dependencies(manifest: &Table) -> BTreeSet<&str> {
    let sections = ["dependencies", "build-dependencies"].into_iter().filter_map(|name| manifest.get(name)?.as_table());
    sections.flat_map(Table::keys).map(String::as_str).collect()
}

fn crates_depend_only_on_lower_layers(found: &mut Vec<String>) {
    let crates = crates();
    let is_shipped = |path: &str| !["sim", "tests", "tools"].iter().any(|top| Path::new(path).starts_with(top));
    for (path, manifest) in crates.values().filter(|(path, _)| is_shipped(path)) {
        let Some((_, allowed)) = ARROWS.iter().find(|(from, _)| from == path) else {
            found.push(format!("{path} has no row in ARROWS"));
            continue;
        };
        for dependency in dependencies(manifest) {
            let is_allowed = match crates.get(dependency) {
                Some((to, _)) => allowed.split(' ').any(|allowed| allowed == to),
                // The cryptography is pure and synchronous.
                None => path != "abe" || dependency != "tokio",
            };
            require!(found, is_allowed, "{path} must not depend on {dependency}");
        }
    }
}

/// The fuzzers are outside the workspace, so no other command updates their lock files.
fn the_fuzzers_lock_files_list_the_dependencies_of_our_crates(found: &mut Vec<String>) {
    let crates = crates();
    for path in ["abe/fuzz/Cargo.lock", "authority/fuzz/Cargo.lock", "edge/api/fuzz/Cargo.lock", "kv/fuzz/Cargo.lock"] {
        for package in table(path)["package"].as_array().unwrap() {
            let name = package["name"].as_str().unwrap();
            let Some((_, manifest)) = crates.get(name) else { continue };
            let locked = package.get("dependencies").and_then(|list| list.as_array()).into_iter().flatten();
            // A name is followed by a version if the file has several versions of it.
            let locked: BTreeSet<&str> = locked.filter_map(|entry| entry.as_str()?.split(' ').next()).collect();
            require!(found, locked == dependencies(manifest), "{path}: {name}: run `cargo metadata` next to it");
        }
    }
}

fn locked_versions_meet_their_minimums(found: &mut Vec<String>) {
    let lock = table("Cargo.lock");
    let mut locked: BTreeMap<&str, Vec<Version>> = BTreeMap::new();
    for package in lock["package"].as_array().unwrap() {
        let version = package["version"].as_str().unwrap().parse().unwrap();
        locked.entry(package["name"].as_str().unwrap()).or_default().push(version);
    }
    let advisories = table("advisories.toml");
    let floors = advisories["floors"].as_table().unwrap();
    for (name, floor) in floors {
        let version = |value: &toml::Value| value.as_str().unwrap().parse::<Version>().unwrap();
        for locked in locked.get(name.as_str()).into_iter().flatten() {
            let reaches = *locked >= version(&floor["least"]);
            let other =
                floor.get("or").is_some_and(|or| *locked >= version(&or["least"]) && *locked < version(&or["below"]));
            require!(found, reaches || other, "{name} {locked} is below its floor {floor}");
        }
    }
}

fn scripts_can_be_run(found: &mut Vec<String>) {
    for entry in fs::read_dir(root().join("scripts")).unwrap() {
        let path = entry.unwrap().path();
        let is_executable = fs::metadata(&path).unwrap().permissions().mode() & 0o100 != 0;
        require!(found, is_executable || path.extension().is_some(), "{} is not executable", path.display());
    }
}
