//! A configuration as a tree of values, each with its origin.
//!
//! Invariant: a value from the environment or a flag stays text ([`Value::Raw`]) until a field determines its type.
//! A `toml::Table` has neither origins nor such values.

use std::collections::BTreeMap;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// A value and its origin.
pub(super) struct Node {
    /// `file:line:column`, the variable or the flag. For a table's entry, the position of its key.
    pub(super) origin: String,
    pub(super) value: Value,
}

pub(super) enum Value {
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    Raw(String),
    Array(Vec<Node>),
    Table(BTreeMap<String, Node>),
}

/// Byte offset and description of an error in a TOML text.
type SyntaxFault = (usize, String);

impl Node {
    pub(super) fn table(origin: &str) -> Self {
        Self { origin: origin.to_owned(), value: Value::Table(BTreeMap::new()) }
    }

    pub(super) fn raw(origin: &str, text: &str) -> Self {
        Self { origin: origin.to_owned(), value: Value::Raw(text.to_owned()) }
    }

    /// Sets the node at a path and creates missing tables. The error is the number of keys that lead to something that
    /// is not a table.
    pub(super) fn set(&mut self, keys: &[String], new: Self) -> Result<(), usize> {
        let mut node = self;
        for (depth, key) in keys.iter().enumerate() {
            let Value::Table(entries) = &mut node.value else { return Err(depth) };
            node = entries.entry(key.clone()).or_insert_with(|| Self::table(&new.origin));
        }
        *node = new;
        Ok(())
    }

    /// Origin of the last node on a path of keys and list positions.
    pub(super) fn origin_of(&self, path: &[String]) -> &str {
        let child = path.first().and_then(|key| match &self.value {
            Value::Table(entries) => entries.get(key),
            Value::Array(items) => items.get(key.parse::<usize>().ok()?),
            _ => None,
        });
        child.map_or(&self.origin, |child| child.origin_of(&path[1..]))
    }
}

/// Parses a whole file. `origin` describes a byte offset.
pub(super) fn parse(text: &str, origin: &dyn Fn(usize) -> String) -> Result<Value, SyntaxFault> {
    let document = DeTable::parse(text)
        .map_err(|error| (error.span().map_or(0, |span| span.start), error.message().trim_end().to_owned()))?;
    convert(&Spanned::new(document.span(), DeValue::Table(document.into_inner())), origin)
}

/// Parses one value as the right side of a TOML assignment; `None` if it is not one.
pub(super) fn parse_value(text: &str) -> Option<Value> {
    convert(&DeValue::parse(text.trim()).ok()?, &|_| String::new()).ok()
}

fn convert(parsed: &Spanned<DeValue<'_>>, origin: &dyn Fn(usize) -> String) -> Result<Value, SyntaxFault> {
    let fault = |problem: &str| (parsed.span().start, problem.to_owned());
    let node = |at, child| convert(child, origin).map(|value| Node { origin: origin(at), value });
    Ok(match parsed.get_ref() {
        DeValue::String(text) => Value::Text(text.to_string()),
        DeValue::Integer(number) => Value::Integer(
            i64::from_str_radix(number.as_str(), number.radix()).map_err(|_| fault("integer outside 64 bits"))?,
        ),
        DeValue::Float(number) => Value::Float(number.as_str().parse().map_err(|_| fault("not a number"))?),
        DeValue::Boolean(flag) => Value::Bool(*flag),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Array(items) => {
            Value::Array(items.iter().map(|item| node(item.span().start, item)).collect::<Result<_, _>>()?)
        }
        DeValue::Table(entries) => {
            let nodes = entries.iter().map(|(key, entry)| Ok((key.to_string(), node(key.span().start, entry)?)));
            Value::Table(nodes.collect::<Result<_, SyntaxFault>>()?)
        }
    })
}
