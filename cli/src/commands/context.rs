//! Contexts: a system's addresses and the caller's credentials, saved under a name, so that commands need no options.
//!
//! Invariant: addresses and credentials come from one source and two are never mixed: the context that `--context`
//! names, else the environment if it names an address, else the current context. Flags override all three.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use clap::Subcommand;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::authority::{AuthorityArgs, show};
use super::error::CliError;
use super::report::{Format, print};

/// Addresses and credentials by their names in the file of contexts: those of [`VARIABLES`], and `token_file`.
pub type Fields = BTreeMap<String, String>;

/// Fields that the environment can have.
const VARIABLES: [(&str, &str); 6] = [
    ("server", "CINNABAR_SERVER"),
    ("authority", "CINNABAR_AUTHORITY"),
    ("url", "CINNABAR_URL"),
    ("ca", "CINNABAR_CA"),
    ("cert", "CINNABAR_CERT"),
    ("key", "CINNABAR_KEY"),
];
/// Fields that are files; a relative path begins at the directory of contexts.
const FILES: [&str; 4] = ["ca", "cert", "key", "token_file"];
/// Variable with the directory of contexts.
const HOME_VARIABLE: &str = "CINNABAR_HOME";

/// `cinnabar context ...`
#[derive(Subcommand)]
pub enum Context {
    /// Save the options of this command line under a name. The first context becomes the current one.
    Add {
        /// The name.
        name: String,
        /// Operators: nodes of the store, host:port; for `status`, `kv` and `cluster`.
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        server: Vec<String>,
        /// Make it the current one.
        #[arg(long = "use")]
        switch: bool,
        #[command(flatten)]
        at: Box<AuthorityArgs>,
    },
    /// Make another context the current one.
    Use {
        /// The name.
        name: String,
    },
    /// List contexts.
    List,
    /// Remove a context.
    Remove {
        /// The name.
        name: String,
    },
}

/// The file of contexts.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    current: Option<String>,
    contexts: BTreeMap<String, Fields>,
}

/// The directory of contexts; none without a home directory.
pub fn home() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable(HOME_VARIABLE).or_else(|| Some(config()?.join("cinnabar")))
}

/// The directory of contexts, for a command that writes there.
pub fn directory() -> Result<PathBuf, CliError> {
    home().ok_or_else(|| CliError::Usage(format!("contexts need HOME or {HOME_VARIABLE}")))
}

/// The context of this name, if there is one.
pub fn saved(name: &str) -> Result<Option<Fields>, CliError> {
    Ok(Saved::load()?.contexts.remove(name))
}

/// Saves a context, and makes it the current one.
pub fn switch_to(name: &str, fields: Fields) -> Result<(), CliError> {
    let mut saved = Saved::load()?;
    saved.add(name.to_owned(), fields, true);
    saved.save()
}

/// Fields that the environment sets.
pub fn environment() -> Fields {
    let set = |(field, variable): (&str, &str)| {
        let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
        Some((field.to_owned(), value))
    };
    VARIABLES.into_iter().filter_map(set).collect()
}

/// The one source of the options that the flags left out. The environment is preferred to the current context if it has
/// one of the fields `deciding`.
pub fn source(name: Option<&str>, deciding: &[&str]) -> Result<Fields, CliError> {
    let environment = environment();
    let decided = name.is_none() && deciding.iter().any(|field| environment.contains_key(*field));
    if decided { Ok(environment) } else { Saved::load()?.choose(name, environment) }
}

impl Saved {
    fn path() -> Result<PathBuf, CliError> {
        Ok(directory()?.join("contexts.json"))
    }

    fn load() -> Result<Self, CliError> {
        let Ok(path) = Self::path() else { return Ok(Self::default()) };
        let mut saved: Self = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| CliError::file(&path, error))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(CliError::file(&path, error)),
        };
        // A directory that has the files of its contexts, as `cinnabar-authority bootstrap` makes them, can be moved.
        for (name, file) in saved.contexts.values_mut().flatten() {
            if FILES.contains(&name.as_str()) {
                *file = path.with_file_name(&*file).display().to_string();
            }
        }
        Ok(saved)
    }

    fn save(&self) -> Result<(), CliError> {
        let path = Self::path()?;
        let directory = path.parent().expect("the path ends in a name of ours");
        fs::create_dir_all(directory).map_err(|error| CliError::file(directory, error))?;
        let text = serde_json::to_vec_pretty(self).map_err(|error| CliError::file(&path, error))?;
        cinnabar_runtime::file::write_synced(&path, &text, cinnabar_runtime::file::PRIVATE, true)
            .map_err(|error| CliError::file(&path, error))
    }

    /// The named context, or the current one; the environment where there is neither.
    fn choose(&self, name: Option<&str>, environment: Fields) -> Result<Fields, CliError> {
        match name.or(self.current.as_deref()) {
            Some(name) => self.contexts.get(name).cloned().ok_or_else(|| missing(name)),
            None => Ok(environment),
        }
    }

    /// Adds a context. The current context stays the current one, unless `switch` is set or there is none.
    fn add(&mut self, name: String, fields: Fields, switch: bool) {
        self.contexts.insert(name.clone(), fields);
        if switch || self.current.is_none() {
            self.current = Some(name);
        }
    }
}

fn missing(name: &str) -> CliError {
    CliError::Conflict(format!("there is no context `{name}`; `cinnabar context list` shows them"))
}

/// The fields of a command line that a context saves: all that a command needs, since nothing else will be added.
fn fields(server: &[String], mut at: AuthorityArgs) -> Result<Fields, CliError> {
    let mut fields = Fields::new();
    if !server.is_empty() {
        fields.insert("server".to_owned(), server.join(","));
    }
    for (field, address) in at.addresses() {
        fields.extend(address.take().map(|address| (field.to_owned(), address)));
    }
    if fields.is_empty() {
        return Err(CliError::Usage(
            "name a system: --authority HOST:PORT and --server HOST:PORT for operators, --url https://HOST for customers"
                .to_owned(),
        ));
    }
    let is_customer = fields.contains_key("url");
    let mixed = |flag: &str| {
        Err(CliError::Usage(format!(
            "--{flag}: operators have --server, --authority, --ca, --cert and --key, customers --url, --ca and \
             --token-file; add a context for each"
        )))
    };
    if is_customer && !server.is_empty() {
        return mixed("server");
    }
    for (field, file) in at.parts() {
        let flag = field.replace('_', "-");
        match (file.take(), field) {
            (Some(_), "cert" | "key") if is_customer => return mixed(&flag),
            (Some(_), "token_file") if !is_customer => return mixed(&flag),
            (Some(file), _) => {
                let whole = fs::canonicalize(&file).map_err(|error| CliError::file(&file, error))?;
                fields.insert(field.to_owned(), whole.display().to_string());
            }
            (None, "ca" | "cert" | "key") if !is_customer => {
                return Err(CliError::Usage(format!("--{flag} is missing: operators need --ca, --cert and --key")));
            }
            (None, _) => {}
        }
    }
    Ok(fields)
}

/// Runs it.
pub fn run(command: Context, format: Format) -> Result<(), CliError> {
    let mut saved = Saved::load()?;
    match command {
        Context::Add { name, server, switch, at } => {
            saved.add(name.clone(), fields(&server, *at)?, switch);
            saved.save()?;
            print(format, &json!({ "added": name, "current": saved.current }), None)
        }
        Context::Use { name } if saved.contexts.contains_key(&name) => {
            saved.current = Some(name);
            saved.save()
        }
        Context::Remove { name } if saved.contexts.remove(&name).is_some() => {
            saved.current = saved.current.filter(|current| *current != name);
            saved.save()
        }
        Context::Use { name } | Context::Remove { name } => Err(missing(&name)),
        Context::List => {
            let current = saved.current.as_deref();
            let row = |(name, context): (&String, &Fields)| {
                let place = context.get("authority").or_else(|| context.get("url"));
                let is_current = current == Some(name.as_str());
                json!({ "name": name, "current": is_current, "authority": place, "server": context.get("server") })
            };
            let rows: Vec<_> = saved.contexts.iter().map(row).collect();
            show(format, &json!({ "contexts": rows }), Some(("contexts", &["name", "current", "authority", "server"])))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};

    use super::*;

    fn named(fields: &[(&str, &str)]) -> Fields {
        fields.iter().map(|(field, value)| ((*field).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_context_and_the_environment_are_never_mixed() {
        // The walkthrough of the store leaves the cluster's CA in the environment; a customer's context has none.
        let (shop, environment) = (named(&[("url", "https://shop.example")]), named(&[("ca", "ca.pem")]));
        let mut saved = Saved::default();
        assert_eq!(saved.choose(None, environment.clone()).unwrap(), environment);
        saved.add("shop".to_owned(), shop.clone(), false);
        assert_eq!(saved.choose(None, environment.clone()).unwrap(), shop);
        assert_eq!(saved.choose(Some("shop"), environment.clone()).unwrap(), shop);
        assert!(matches!(saved.choose(Some("other"), environment), Err(CliError::Conflict(_))));
    }

    #[test]
    fn another_context_becomes_the_current_one_only_when_that_is_asked_for() {
        let mut saved = Saved::default();
        for (name, switch, current) in [("a", false, "a"), ("b", false, "a"), ("c", true, "c")] {
            saved.add(name.to_owned(), Fields::new(), switch);
            assert_eq!(saved.current.as_deref(), Some(current));
        }
    }

    #[test]
    fn a_context_is_built_only_from_a_complete_set_of_flags() {
        let command = AuthorityArgs::augment_args(Command::new("add"));
        assert!(command.get_arguments().all(|argument| argument.get_env().is_none()));
        let file = tempfile::NamedTempFile::new().unwrap();
        let at = |address: usize, files: &[usize]| {
            let mut at = AuthorityArgs::default();
            *at.addresses()[address].1 = Some("somewhere".to_owned());
            files.iter().for_each(|n| *at.parts()[*n].1 = Some(file.path().to_owned()));
            at
        };
        let server = ["h:1".to_owned()];
        // In the order of `parts`: CA, certificate, key, token.
        assert_eq!(fields(&server, at(0, &[0, 1, 2])).unwrap().len(), 5);
        assert_eq!(fields(&[], at(1, &[0, 3])).unwrap().len(), 3);
        let refused = [
            (&[][..], at(0, &[0, 1])),
            (&[], at(1, &[0, 2, 3])),
            (&server, at(1, &[3])),
            (&[], AuthorityArgs::default()),
        ];
        for (server, at) in refused {
            assert!(matches!(fields(server, at), Err(CliError::Usage(_))));
        }
    }
}
