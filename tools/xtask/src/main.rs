//! Rules that compilers and linters do not check: module docs, function lengths, files that may contain unsafe code,
//! dependencies between crates, and minimum versions.

mod circles;
mod links;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use semver::Version;
use toml::Table;

/// Maximum number of lines in one function.
const FUNCTION_LINES_MAX: usize = 70;
/// Maximum number of lines in one source file.
const FILE_LINES_MAX: usize = 700;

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
    let mut folders = vec![root().to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() && !["target", "var", ".git", "corpus", "artifacts", "proto"].contains(&name.as_str()) {
                folders.push(path);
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

#[test]
fn every_file_has_module_docs() {
    for (path, text) in sources() {
        assert!(text.starts_with("//!"), "{}: no module doc on top", path.display());
    }
}

#[test]
fn files_and_functions_stay_readable() {
    for (path, text) in sources() {
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines.len() <= FILE_LINES_MAX, "{}: {} lines", path.display(), lines.len());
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
            assert!(length <= FUNCTION_LINES_MAX, "{}:{}: a function of {length} lines", path.display(), start + 1);
        }
    }
}

#[test]
fn unsafe_code_stays_in_its_files_and_every_block_has_a_reason() {
    // The last two are in no production program: one communicates with valgrind, the other seeds aws-lc.
    let homes = [
        "abe/src/curve/ffi.rs",
        "runtime/src/allocator.rs",
        "abe/examples/constant_time.rs",
        "sim/src/faults/entropy.rs",
    ]
    .map(Path::new);
    let own = Path::new("tools/xtask/main.rs");
    for (path, text) in sources().into_iter().filter(|(path, _)| path != own) {
        let lines: Vec<&str> = text.lines().collect();
        for (n, line) in lines.iter().enumerate() {
            if !line.contains("unsafe {") {
                continue;
            }
            assert!(homes.contains(&path.as_path()), "{}: unsafe code is not allowed here", path.display());
            let reason = lines[..n].iter().rev().take(5).any(|line| line.trim_start().starts_with("// SAFETY:"));
            assert!(reason, "{}:{}: unsafe without a reason", path.display(), n + 1);
        }
    }
}

#[test]
fn services_use_files_and_threads_through_their_modules() {
    const THREADS: [&str; 3] = ["std::thread", "spawn_blocking", "process::exit"];
    let files = [&THREADS[..], &["std::fs::"][..]].concat();
    for (path, text) in sources() {
        let direct = match path.to_str() {
            // Simulated disks use another engine.
            Some("kv/src/store/sled.rs") => continue,
            Some(path) if path.starts_with("kv/src") => &files[..],
            Some(path) if path.starts_with("authority/src") || path.starts_with("edge/src") => &THREADS[..],
            _ => continue,
        };
        if path.iter().any(|part| part == "tests" || part == "tests.rs" || part == "testing.rs") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (n, line) in code.lines().enumerate().filter(|(_, line)| *line != "use std::fs::TryLockError;") {
            let found = direct.iter().find(|direct| line.contains(**direct));
            assert!(found.is_none(), "{}:{}: use cinnabar_runtime's `fs` and `threads`", path.display(), n + 1);
        }
    }
}

#[test]
fn nothing_is_left_for_later() {
    let marks = ["TO", "FIX", "XX"].into_iter().zip(["DO", "ME", "X"]).map(|(a, b)| format!("{a}{b}"));
    let marks: Vec<String> = marks.chain(["todo", "unimplemented", "dbg"].map(|name| format!("{name}!("))).collect();
    for (path, text) in sources() {
        for mark in &marks {
            assert!(!text.contains(mark), "{}: {mark}", path.display());
        }
    }
}

/// The dependencies that each crate may have on our other crates; they only point to lower layers.
const ARROWS: [(&str, &str, &[&str]); 13] = [
    (
        "cinnabar",
        "Cargo.toml",
        &[
            "cinnabar-abe",
            "cinnabar-authority-api",
            "cinnabar-runtime",
            "cinnabar-edge",
            "cinnabar-edge-api",
            // Only for tests and benchmarks.
            "cinnabar-harness",
            "cinnabar-kv",
            "cinnabar-kv-api",
            "cinnabar-terminator",
        ],
    ),
    ("cinnabar-abe", "abe/Cargo.toml", &[]),
    (
        "cinnabar-authority",
        "authority/Cargo.toml",
        &["cinnabar-abe", "cinnabar-authority-api", "cinnabar-runtime", "cinnabar-kv-api"],
    ),
    ("cinnabar-authority-api", "authority/api/Cargo.toml", &["cinnabar-abe", "cinnabar-runtime"]),
    ("cinnabar-runtime", "runtime/Cargo.toml", &[]),
    (
        "cinnabar-edge",
        "edge/Cargo.toml",
        &[
            "cinnabar-abe",
            "cinnabar-authority-api",
            "cinnabar-runtime",
            "cinnabar-edge-api",
            "cinnabar-kv",
            "cinnabar-kv-api",
        ],
    ),
    ("cinnabar-edge-api", "edge/api/Cargo.toml", &["cinnabar-runtime"]),
    // Without further dependencies it cannot hold a key.
    ("cinnabar-terminator", "edge/terminator/Cargo.toml", &["cinnabar-runtime", "cinnabar-edge-api"]),
    (
        "cinnabar-harness",
        "tests/harness/Cargo.toml",
        &[
            "cinnabar-abe",
            "cinnabar-authority-api",
            "cinnabar-runtime",
            "cinnabar-edge",
            "cinnabar-edge-api",
            "cinnabar-kv",
            "cinnabar-kv-api",
        ],
    ),
    (
        "cinnabar-sim",
        "sim/Cargo.toml",
        &[
            "cinnabar-abe",
            "cinnabar-authority",
            "cinnabar-authority-api",
            "cinnabar-runtime",
            "cinnabar-edge",
            "cinnabar-edge-api",
            "cinnabar-harness",
            "cinnabar-kv",
            "cinnabar-kv-api",
        ],
    ),
    ("cinnabar-protos", "tools/protos/Cargo.toml", &[]),
    ("cinnabar-kv-api", "kv/api/Cargo.toml", &["cinnabar-runtime"]),
    ("cinnabar-kv", "kv/Cargo.toml", &["cinnabar-runtime", "cinnabar-kv-api"]),
];

#[test]
fn crates_depend_only_on_lower_layers() {
    let members = table("Cargo.toml")["workspace"]["members"].as_array().unwrap().len();
    assert_eq!(members + 1, ARROWS.len(), "a crate without a row in ARROWS");
    for (name, manifest, allowed) in ARROWS {
        let manifest = table(manifest);
        assert_eq!(manifest["package"]["name"].as_str(), Some(name));
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            for dependency in manifest.get(section).and_then(|s| s.as_table()).into_iter().flat_map(Table::keys) {
                let ours = dependency.starts_with("cinnabar");
                assert!(!ours || allowed.contains(&dependency.as_str()), "{name} must not depend on {dependency}");
                // The simulator is itself a test: it uses the judges of the kit.
                let of_tests = dependency == "cinnabar-harness" && section != "dev-dependencies" && name != "cinnabar-sim";
                assert!(!of_tests, "{name} must not carry the tests' kit");
                // The cryptography is pure and synchronous.
                assert!(name != "cinnabar-abe" || dependency != "tokio", "{name} must not depend on {dependency}");
            }
        }
    }
}

/// The fuzzers are outside the workspace, so no other command updates their lock files.
#[test]
fn the_fuzzers_lock_files_list_the_dependencies_of_our_crates() {
    for path in ["abe/fuzz/Cargo.lock", "authority/fuzz/Cargo.lock", "kv/fuzz/Cargo.lock"] {
        let mut looked_at = 0;
        for package in table(path)["package"].as_array().unwrap() {
            let name = package["name"].as_str().unwrap();
            let Some((_, manifest, _)) = ARROWS.iter().find(|(ours, ..)| *ours == name) else { continue };
            let manifest = table(manifest);
            let sections = ["dependencies", "build-dependencies"].map(|section| manifest.get(section));
            let stated = sections.iter().flatten().filter_map(|section| section.as_table()).flat_map(Table::keys);
            let locked = package.get("dependencies").and_then(|list| list.as_array()).into_iter().flatten();
            // A name is followed by a version if the file has several versions of it.
            let locked = locked.filter_map(|entry| entry.as_str()?.split(' ').next());
            let (stated, locked): (BTreeSet<&str>, BTreeSet<&str>) =
                (stated.map(String::as_str).collect(), locked.collect());
            assert_eq!(locked, stated, "{path}: {name}; run `cargo metadata` in its folder");
            looked_at += 1;
        }
        assert!(looked_at > 0, "{path}");
    }
}

#[test]
fn locked_versions_meet_their_minimums() {
    let lock = table("Cargo.lock");
    let mut locked: BTreeMap<&str, Vec<Version>> = BTreeMap::new();
    for package in lock["package"].as_array().unwrap() {
        let version = package["version"].as_str().unwrap().parse().unwrap();
        locked.entry(package["name"].as_str().unwrap()).or_default().push(version);
    }
    let advisories = table("advisories.toml");
    let floors = advisories["floors"].as_table().unwrap();
    assert!(!floors.is_empty());
    for (name, floor) in floors {
        let version = |value: &toml::Value| value.as_str().unwrap().parse::<Version>().unwrap();
        for found in locked.get(name.as_str()).into_iter().flatten() {
            let reaches = *found >= version(&floor["least"]);
            let other =
                floor.get("or").is_some_and(|or| *found >= version(&or["least"]) && *found < version(&or["below"]));
            assert!(reaches || other, "{name} {found} is below its floor {floor}");
        }
    }
}

#[test]
fn scripts_can_be_run() {
    use std::os::unix::fs::PermissionsExt;
    for script in [
        ".ci/run",
        "scripts/setup",
        "scripts/demo",
        "scripts/packages",
        "scripts/test-packages",
        "scripts/test-planted",
        "scripts/constant-time",
        "scripts/fuzz",
        "scripts/powercut",
        "scripts/bench-authority",
        "scripts/bench-edge",
        "scripts/bench-kv",
        "scripts/bench-rotate",
        "scripts/world-map",
        "scripts/test-console",
    ] {
        let mode = fs::metadata(root().join(script)).unwrap().permissions().mode();
        assert_ne!(mode & 0o100, 0, "{script} is not executable");
    }
}

fn main() {}
