//! The difference between a host's configuration and the plan's.
//!
//! Invariant: keys and comments that an operator has added to a process's file stay. The inventory is the plan's.

use std::collections::BTreeMap;

use toml_edit::{DocumentMut, Item, TableLike};

/// The text with the plan's values for all of the plan's keys.
pub fn merged(present: &str, wanted: &str) -> Result<String, String> {
    let parse = |text: &str| text.parse::<DocumentMut>().map_err(|error| error.message().to_owned());
    let (mut present, wanted) = (parse(present)?, parse(wanted)?);
    merge(present.as_table_mut(), wanted.as_table());
    Ok(present.to_string())
}

fn merge(present: &mut dyn TableLike, wanted: &dyn TableLike) {
    for (key, item) in wanted.iter() {
        match (present.get_mut(key), item) {
            (Some(known), Item::Table(table)) if known.is_table_like() => {
                merge(known.as_table_like_mut().expect("it is a table"), table);
            }
            (Some(Item::Value(known)), Item::Value(value)) => {
                let comments = known.decor().clone();
                *known = value.clone();
                *known.decor_mut() = comments;
            }
            _ => drop(present.insert(key, item.clone())),
        }
    }
}

/// One line for each key whose value differs.
pub fn changes(present: &str, wanted: &str) -> Result<Vec<String>, String> {
    let (present, wanted) = (flat(present)?, flat(wanted)?);
    let removed = present.keys().filter(|key| !wanted.contains_key(*key)).map(|key| format!("remove {key}"));
    let changed = wanted.iter().filter_map(|(key, value)| match present.get(key) {
        None => Some(format!("add {key} = {value}")),
        Some(old) => (old != value).then(|| format!("change {key} from {old} to {value}")),
    });
    Ok(removed.chain(changed).collect())
}

/// The values by their dotted keys. An entry of a list of tables counts as one value, named by its `id`.
fn flat(text: &str) -> Result<BTreeMap<String, toml::Value>, String> {
    let mut tables = vec![(String::new(), text.parse::<toml::Table>().map_err(|error| error.message().to_owned())?)];
    let mut values = BTreeMap::new();
    while let Some((prefix, table)) = tables.pop() {
        for (key, value) in table {
            let id = |entry: &toml::Value| Some(format!("{prefix}{key} {}", entry.get("id")?.as_str()?));
            match value {
                toml::Value::Table(inner) => tables.push((format!("{prefix}{key}."), inner)),
                toml::Value::Array(list) if !list.is_empty() && list.iter().all(|entry| id(entry).is_some()) => {
                    values.extend(list.into_iter().filter_map(|entry| Some((id(&entry)?, entry))));
                }
                value => drop(values.insert(format!("{prefix}{key}"), value)),
            }
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operators_keys_and_comments_stay() {
        let present =
            "# ours\npeers = ['a'] # old\nlog.filter = 'debug'\n\n[tls]\nca = 'x'\n\n[acme]\ndirectory = 'd'\n";
        let text = merged(present, "peers = ['a', 'b']\nnew = 1\n[tls]\nca = \"x\"\n[issuer]\nuser = 'u'\n").unwrap();
        assert!(text.starts_with("# ours\npeers = ['a', 'b'] # old\n"), "{text}");
        let expected = ["add issuer.user = \"u\"", "add new = 1", "change peers from [\"a\"] to [\"a\", \"b\"]"];
        assert_eq!(changes(present, &text).unwrap(), expected);
    }

    #[test]
    fn machines_are_compared_by_their_ids() {
        let list = |ids: [&str; 2]| ids.map(|id| format!("[[machine]]\nid = '{id}'\n")).concat();
        let found = changes(&list(["a", "b"]), &list(["c", "a"])).unwrap();
        assert_eq!(found, ["remove machine b", "add machine c = { id = \"c\" }"]);
    }
}
