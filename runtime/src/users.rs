//! Users of this machine, as configurations name them: by number, or by their name in `/etc/passwd`; and their groups
//! in `/etc/group`. Other sources of the name service switch, such as LDAP, are not read.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::{self, Deserialize, Deserializer, Visitor};
use tokio::time::Instant;

use crate::file::read_bounded;

const ACCOUNTS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";
/// Largest list of accounts, in bytes.
const ACCOUNTS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Time after which a user's names are read again.
const NAMES_AGE_MAX: Duration = Duration::from_secs(5);
/// Users whose names are kept.
const NAMES_KEPT_MAX: usize = 1024;

/// The names of a local process: decimal ids, and the names that this machine has for them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalUser {
    /// Its user: the name, if there is one, then the id.
    pub users: Vec<String>,
    /// Its primary group, and the groups of its user.
    pub groups: Vec<String>,
}

/// Is it root, or the user of this process? Both can read its files anyway.
#[must_use]
pub fn is_privileged(user: u32) -> bool {
    static OWN: LazyLock<u32> = LazyLock::new(|| rustix::process::geteuid().as_raw());
    user == 0 || user == *OWN
}

/// The names of a process with this user id and primary group, at most 5 seconds old.
#[must_use]
pub fn names(user: u32, group: u32) -> Arc<LocalUser> {
    type Cache = BTreeMap<(u32, u32), (Instant, Arc<LocalUser>)>;
    static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());
    let now = Instant::now();
    let cached = CACHE.lock().get(&(user, group)).cloned();
    if let Some((_, names)) = cached.filter(|(read, _)| now.duration_since(*read) < NAMES_AGE_MAX) {
        return names;
    }
    let names = Arc::new(names_in(user, group, &read(ACCOUNTS), &read(GROUPS)));
    let mut cache = CACHE.lock();
    if cache.len() >= NAMES_KEPT_MAX {
        cache.clear();
    }
    cache.insert((user, group), (now, names.clone()));
    names
}

fn names_in(user: u32, group: u32, accounts: &str, groups: &str) -> LocalUser {
    let accounts: Vec<_> = entries(accounts).filter(|(_, id, _)| *id == user).collect();
    let is_own = |name: &str| accounts.iter().any(|(own, _, _)| *own == name);
    let mut ids = vec![group];
    ids.extend(accounts.iter().filter_map(|(_, _, primary)| primary.parse::<u32>().ok()));
    ids.extend(entries(groups).filter(|(_, _, members)| members.split(',').any(is_own)).map(|(_, id, _)| id));
    ids.sort_unstable();
    ids.dedup();
    // A name of digits would pass for another's id.
    let named = |(name, _, _): (&str, u32, &str)| name.parse::<u32>().is_err().then(|| name.to_owned());
    let group_names = entries(groups).filter(|(_, id, _)| ids.contains(id)).filter_map(named);
    LocalUser {
        users: accounts.iter().copied().filter_map(named).chain([user.to_string()]).collect(),
        groups: ids.iter().map(u32::to_string).chain(group_names).collect(),
    }
}

/// Name, id and fourth field of each line: the primary group in passwd(5), the members in group(5).
fn entries(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next()?))
    })
}

/// A file that cannot be read has no names.
fn read(path: &str) -> String {
    String::from_utf8_lossy(&read_bounded(Path::new(path), ACCOUNTS_BYTES_MAX).unwrap_or_default()).into_owned()
}

/// The user id of a user; none for an unknown name.
#[must_use]
pub fn number(user: &str) -> Option<u32> {
    user.parse().ok().or_else(|| number_in(user, &read(ACCOUNTS)))
}

/// The id of a group; none for an unknown name.
#[must_use]
pub fn group_number(group: &str) -> Option<u32> {
    group.parse().ok().or_else(|| number_in(group, &read(GROUPS)))
}

fn number_in(name: &str, text: &str) -> Option<u32> {
    entries(text).find_map(|(found, id, _)| (found == name).then_some(id))
}

/// Reads a list of users, for `#[serde(deserialize_with)]`.
///
/// # Errors
/// If one of the names is unknown.
pub fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u32>, D::Error> {
    Ok(Vec::<User>::deserialize(deserializer)?.into_iter().map(|user| user.0).collect())
}

/// Reads a user that may be left out, for `#[serde(deserialize_with)]`.
///
/// # Errors
/// If the name is unknown.
pub fn one<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    Ok(Option::<User>::deserialize(deserializer)?.map(|user| user.0))
}

struct User(u32);

impl<'de> Deserialize<'de> for User {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NameOrNumber)
    }
}

struct NameOrNumber;

impl Visitor<'_> for NameOrNumber {
    type Value = User;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a user's name or number")
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<User, E> {
        u32::try_from(number).map(User).map_err(|_| E::custom(format!("{number} is not a valid uid")))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<User, E> {
        u32::try_from(number).map(User).map_err(|_| E::custom(format!("{number} is not a valid uid")))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<User, E> {
        let unknown = || E::custom(format!("this machine has no user `{name}`; create it, or write a number"));
        number(name).map(User).ok_or_else(unknown)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    struct Config {
        #[serde(default, deserialize_with = "list")]
        users: Vec<u32>,
        #[serde(default, deserialize_with = "one")]
        user: Option<u32>,
    }

    #[test]
    fn a_process_has_its_own_names_and_groups_and_no_others() {
        let accounts = "www:x:33:34::/:\n0:x:33:34::/:\nww:x:35:35::/:\n";
        let groups = "web:x:34:\ncache:x:40:ww,www\nadm:x:4:ww,www2\nunit:x:50:\n";
        let names = names_in(33, 50, accounts, groups);
        assert_eq!(names.users, ["www", "33"]);
        assert_eq!(names.groups, ["34", "40", "50", "web", "cache", "unit"]);
        let unknown = names_in(7, 8, accounts, groups);
        assert_eq!((unknown.users, unknown.groups), (vec!["7".to_owned()], vec!["8".to_owned()]));
    }

    #[test]
    fn users_have_names_or_numbers() {
        let accounts = "root:x:0:0:root:/root:/bin/sh\nbroken\nedge:x:120:121::/:/bin/false\n";
        assert_eq!((number_in("edge", accounts), number_in("edg", accounts)), (Some(120), None));
        assert_eq!(number_in("broken", accounts), None);
        let config: Config = toml::from_str("users = [\"root\", 33, \"34\"]\nuser = \"root\"").unwrap();
        assert_eq!((config.users, config.user), (vec![0, 33, 34], Some(0)));
        let config: Config = toml::from_str("").unwrap();
        assert_eq!((config.users.len(), config.user), (0, None));
        for (wrong, problem) in
            [("users = [-1]", "not a valid uid"), ("user = \"nobody here\"", "no user `nobody here`")]
        {
            let refused = toml::from_str::<Config>(wrong).unwrap_err().to_string();
            assert!(refused.contains(problem), "{refused}");
        }
    }
}
