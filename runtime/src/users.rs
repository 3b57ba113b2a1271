//! Users of this machine, as configurations name them: by number, or by their name in `/etc/passwd`.

use std::fmt;
use std::path::Path;

use serde::de::{self, Deserialize, Deserializer, Visitor};

use crate::file::read_bounded;

const ACCOUNTS: &str = "/etc/passwd";
/// Largest list of accounts, in bytes.
const ACCOUNTS_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The user id of a user; none for an unknown name.
#[must_use]
pub fn number(user: &str) -> Option<u32> {
    if let Ok(number) = user.parse() {
        return Some(number);
    }
    let accounts = read_bounded(Path::new(ACCOUNTS), ACCOUNTS_BYTES_MAX).ok()?;
    number_in(user, &String::from_utf8_lossy(&accounts))
}

/// passwd(5): `name:password:number:..`.
fn number_in(user: &str, accounts: &str) -> Option<u32> {
    let mut accounts = accounts.lines().map(|line| line.split(':'));
    accounts.find_map(|mut fields| if fields.next() == Some(user) { fields.nth(1)?.parse().ok() } else { None })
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
