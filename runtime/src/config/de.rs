//! Reads a process's own type from the tree, and reports the position of a value that does not fit.
//!
//! Invariant: a key that the type does not take is an error even if the type forgot to say `deny_unknown_fields`.

use std::collections::BTreeMap;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Error as _, IntoDeserializer, MapAccess, Unexpected, Visitor};
use serde_path_to_error::Segment;

use super::ConfigError;
use super::tree::{Node, Value, parse_value};

/// Longest unknown key for which a similar one is searched, in bytes.
const HINTED_BYTES_MAX: usize = 64;

/// Reads `T` out of a tree.
pub(super) fn read<T: DeserializeOwned>(root: &Node, env_prefix: &str) -> Result<T, ConfigError> {
    serde_path_to_error::deserialize(&root.value).map_err(|error| explain(error, root, env_prefix))
}

fn explain(error: serde_path_to_error::Error<Fault>, root: &Node, env_prefix: &str) -> ConfigError {
    let key = |segment: &Segment| match segment {
        Segment::Seq { index } => index.to_string(),
        other => other.to_string(),
    };
    let mut path: Vec<String> = error.path().iter().map(key).collect();
    let (origin, field) = (root.origin_of(&path).to_owned(), path.join("."));
    match error.into_inner() {
        Fault::Unknown(known) => {
            let near = path.pop().and_then(|key| nearest(&key, known));
            let hint = near.map(|near| [path, vec![near.to_owned()]].concat().join("."));
            ConfigError::UnknownKey { origin, field, hint }
        }
        Fault::Missing(key) => {
            path.push(key.to_owned());
            let variable = format!("{env_prefix}{}", path.join("__").to_uppercase());
            ConfigError::MissingKey { origin, field: path.join("."), variable }
        }
        Fault::Value(problem) => ConfigError::Value { origin, field, problem },
    }
}

/// The known key that differs least from `key`, if it differs little.
fn nearest(key: &str, known: &[&'static str]) -> Option<&'static str> {
    let edits = |candidate: &&str| strsim::levenshtein(key, candidate);
    let close = |candidate: &&str| key.len() <= HINTED_BYTES_MAX && edits(candidate) <= 1 + candidate.len() / 4;
    known.iter().copied().filter(close).min_by_key(edits)
}

/// Reason why the tree does not fit the type.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
pub(super) enum Fault {
    /// An unknown key; contains the known ones.
    Unknown(&'static [&'static str]),
    Missing(&'static str),
    Value(String),
}

impl de::Error for Fault {
    fn custom<T: std::fmt::Display>(problem: T) -> Self {
        Self::Value(problem.to_string())
    }

    fn unknown_field(_field: &str, expected: &'static [&'static str]) -> Self {
        Self::Unknown(expected)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::Missing(field)
    }
}

impl<'a> IntoDeserializer<'_, Fault> for &'a Node {
    type Deserializer = &'a Value;

    fn into_deserializer(self) -> &'a Value {
        &self.value
    }
}

fn entries<'de>(table: &BTreeMap<String, Node>) -> impl MapAccess<'de, Error = Fault> {
    MapDeserializer::new(table.iter().map(|(key, node)| (key.as_str(), node)))
}

impl<'de> Deserializer<'de> for &Value {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self {
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Text(text) => visitor.visit_str(text),
            Value::Raw(raw) => parse_value(raw).unwrap_or_else(|| Value::Text(raw.clone())).deserialize_any(visitor),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter())),
            Value::Table(table) => visitor.visit_map(entries(table)),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct map
        struct identifier
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        if let Value::Raw(raw) = self { visitor.visit_str(raw) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &str, visitor: V) -> Result<V::Value, Fault> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        let Value::Raw(raw) = self else { return self.deserialize_any(visitor) };
        let items = match parse_value(raw) {
            Some(Value::Array(items)) => items,
            _ if raw.trim().is_empty() => Vec::new(),
            // Errors name the origin of the whole list.
            _ => raw.split(',').map(|item| Node::raw("", item.trim())).collect(),
        };
        Value::Array(items).deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _name: &str, _variants: &[&str], visitor: V) -> Result<V::Value, Fault> {
        match self {
            Value::Text(text) | Value::Raw(text) => visitor.visit_enum(text.as_str().into_deserializer()),
            Value::Table(table) => visitor.visit_enum(MapAccessDeserializer::new(entries(table))),
            Value::Bool(flag) => Err(Fault::invalid_type(Unexpected::Bool(*flag), &"a word")),
            _ => Err(Fault::invalid_type(Unexpected::Other("a number or list"), &"a word")),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Fault> {
        Err(Fault::Unknown(&[]))
    }
}
