//! A process of this host, as its configuration and its systemd unit describe it.
//!
//! The configuration is read as plain TOML, because this program does not contain the authority's types.

use std::fs;
use std::path::{Path, PathBuf};

use cinnabar_runtime::config::CONFIG_BYTES_MAX;
use cinnabar_runtime::file::read_bounded;
use toml::{Table, Value};

use super::finding::Verdict;

/// Directories of units; the first one that has a unit wins.
const UNITS: [&str; 3] = ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// A kind of process.
pub struct Kind {
    /// Name of its configuration and of its unit.
    pub name: &'static str,
    /// Its program, and the subcommand that tells it from others.
    command: &'static [&'static str],
    /// A key that every valid configuration has.
    required: &'static str,
}

/// All kinds.
pub const KINDS: [Kind; 6] = [
    Kind { name: "voter", command: &["cinnabar", "voter"], required: "data_dir" },
    Kind { name: "replica", command: &["cinnabar", "replica"], required: "data_dir" },
    Kind { name: "issuer", command: &["cinnabar-issuer"], required: "data_dir" },
    Kind { name: "authority", command: &["cinnabar-authority"], required: "data_dir" },
    Kind { name: "edge", command: &["cinnabar", "edge"], required: "data_dir" },
    Kind { name: "terminate", command: &["cinnabar-terminator"], required: "listen" },
];

impl Kind {
    /// Path of its configuration.
    pub fn config(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{}.toml", self.name))
    }

    /// Is this the command line of such a process?
    pub fn is_run_by(&self, arguments: &[String]) -> bool {
        arguments.first().is_some_and(|program| Path::new(program).ends_with(self.command[0]))
            && self.command[1..].iter().all(|word| arguments.iter().any(|argument| argument == word))
    }
}

/// A configured process.
pub struct Service {
    /// Its kind.
    pub kind: &'static Kind,
    /// Path of its configuration.
    pub config: PathBuf,
    /// The user in its unit, if a unit starts it with this configuration.
    pub user: Option<String>,
    values: Value,
}

impl Service {
    /// Reads the configuration and the unit.
    pub fn read(kind: &'static Kind, directory: &Path) -> Result<Self, Verdict> {
        let config = kind.config(directory);
        let bytes = read_bounded(&config, CONFIG_BYTES_MAX).map_err(|error| Verdict::unreadable(&config, &error))?;
        let wrong = |problem: &str| {
            Verdict::fail(format!("{}: {problem}", config.display()), "correct it by docs/configuration.md")
        };
        let values = toml::from_slice::<Table>(&bytes).map_err(|error| {
            let line = bytes.iter().take(error.span().unwrap_or_default().start).filter(|byte| **byte == b'\n').count();
            wrong(&format!("line {}: {}", line + 1, error.message()))
        })?;
        let service = Self { kind, user: unit_user(kind, &config), config: config.clone(), values: values.into() };
        match service.each(&[kind.required]).is_empty() {
            true => Err(wrong(&format!("`{}` is missing", kind.required))),
            false => Ok(service),
        }
    }

    /// The full name and the texts of a key. An edge node has the store's keys in the table `replica`.
    pub fn get(&self, key: &str) -> Option<(String, Vec<&str>)> {
        [key.to_owned(), format!("replica.{key}")].into_iter().find_map(|key| {
            let value = key.split('.').try_fold(&self.values, |table, name| table.get(name))?;
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            let texts: Vec<&str> = values.iter().filter_map(Value::as_str).filter(|text| !text.is_empty()).collect();
            (!texts.is_empty()).then_some((key, texts))
        })
    }

    /// Each text of these keys, with the key's full name.
    pub fn each(&self, keys: &[&str]) -> Vec<(String, &str)> {
        let found = keys.iter().filter_map(|key| self.get(key));
        found.flat_map(|(key, texts)| texts.into_iter().map(move |text| (key.clone(), text))).collect()
    }
}

/// The last `User=` of the unit and its drop-in files.
fn unit_user(kind: &Kind, config: &Path) -> Option<String> {
    let name = format!("cinnabar-{}.service", kind.name);
    let unit = UNITS.iter().find_map(|directory| fs::read_to_string(Path::new(directory).join(&name)).ok())?;
    let drop_ins = fs::read_dir(format!("{}/{name}.d", UNITS[0])).into_iter().flatten().flatten();
    let mut drop_ins: Vec<PathBuf> = drop_ins.map(|entry| entry.path()).collect();
    drop_ins.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    drop_ins.sort();
    let texts: Vec<String> =
        [unit].into_iter().chain(drop_ins.iter().filter_map(|path| fs::read_to_string(path).ok())).collect();
    let last = |key: &str| texts.iter().flat_map(|text| text.lines()).rev().find_map(|line| line.strip_prefix(key));
    let config = fs::canonicalize(config).ok()?;
    let is_config = |word: &str| fs::canonicalize(word).is_ok_and(|path| path == config);
    last("ExecStart=")?.split(' ').any(is_config).then(|| last("User=").unwrap_or("root").trim().to_owned())
}
