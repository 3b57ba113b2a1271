//! Decodes the JSON body of a request into its type of [`cinnabar_authority_api::http`].
//!
//! Invariant: an unknown field is an error, and so is a duplicate field. Otherwise, a mistyped `policy` would store a
//! key without any policy. `null` means the same as absence. Every error points at its field and repeats no value.
//! The parsed texts are wiped. Copies that the JSON parser made, to remove escapes or for an error, are not, because it
//! gives no access to them.

use std::fmt;

use serde::de::{DeserializeOwned, Deserializer as _, MapAccess, Visitor};
use serde_json::{Map, Value};
use serde_path_to_error::Segment;
use zeroize::{Zeroize, Zeroizing};

use crate::limits::JSON_FIELDS_MAX;
use crate::problem::{Code, Problem, echo, pointer};

/// A JSON object whose texts are wiped when it is dropped.
pub struct JsonBody(Value);

impl JsonBody {
    /// Parses a body, which must be one JSON object.
    ///
    /// # Errors
    /// `malformed-json`.
    pub fn parse(body: &[u8]) -> Result<Self, Problem> {
        let refused = |error| Problem::new(Code::MalformedJson, said(&error));
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        let body = deserializer.deserialize_map(ObjectVisitor).map_err(refused)?;
        deserializer.end().map_err(refused)?;
        Ok(body)
    }

    /// Was this field sent as `null`?
    #[must_use]
    pub fn is_null(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(Value::is_null)
    }

    /// Converts it to a request type.
    ///
    /// # Errors
    /// `unknown-field`, `missing-field`, `invalid-field`.
    pub fn decode<T: DeserializeOwned>(mut self) -> Result<T, Problem> {
        loop {
            let error = match serde_path_to_error::deserialize(&self.0) {
                Ok(request) => return Ok(request),
                Err(error) => error,
            };
            // A wrong element is an error of its list.
            let keys = error.path().iter().map_while(|segment| match segment {
                Segment::Map { key } => Some(key.as_str()),
                _ => None,
            });
            let path: Vec<&str> = keys.collect();
            let message = Zeroizing::new(error.inner().to_string());
            // serde accepts `null` only for an `Option`. Each repetition has one known field fewer.
            if !(message.starts_with("invalid type: null") && self.remove_null(&path)) {
                return Err(rejection(&path, &message, path.len() < error.path().iter().len()));
            }
        }
    }

    fn remove_null(&mut self, path: &[&str]) -> bool {
        let Some((name, parents)) = path.split_last() else { return false };
        let object = parents.iter().try_fold(&mut self.0, |value, parent| value.get_mut(parent));
        let Some(Value::Object(fields)) = object else { return false };
        fields.get(*name).is_some_and(Value::is_null) && fields.shift_remove(*name).is_some()
    }
}

impl Drop for JsonBody {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

/// The problem for a missing field of the body.
#[must_use]
pub fn missing(name: &str) -> Problem {
    Problem::new(Code::MissingField, format!("`{name}` is missing.")).at(pointer(name))
}

/// The problem for a field of the body that this request must not have.
#[must_use]
pub fn unknown(name: &str) -> Problem {
    Problem::new(Code::UnknownField, format!("There is no field `{}` here.", echo(name))).at(pointer(name))
}

/// Checks the range of the optional number at this path, and converts it.
///
/// # Errors
/// `invalid-field`.
pub fn within<N>(number: Option<u64>, path: &[&str], least: N, most: N) -> Result<Option<N>, Problem>
where
    N: TryFrom<u64> + PartialOrd + fmt::Display,
{
    let checked = number.map(|number| N::try_from(number).ok().filter(|number| (&least..=&most).contains(&number)));
    checked
        .map(|number| number.ok_or_else(|| wrong(path, &format!("a whole number from {least} to {most}"))))
        .transpose()
}

fn pointer_to(path: &[&str]) -> String {
    path.iter().map(|name| pointer(name)).collect()
}

fn wrong(path: &[&str], expected: &str) -> Problem {
    let name = path.last().unwrap_or(&"");
    Problem::new(Code::InvalidField, format!("`{name}` must be {expected}.")).at(pointer_to(path))
}

/// The problem for a message of serde. The message itself is never shown: it quotes the value.
fn rejection(path: &[&str], message: &str, in_list: bool) -> Problem {
    if let Some(name) = message.strip_prefix("missing field `").and_then(|rest| rest.strip_suffix('`')) {
        return missing(name).at(pointer_to(path) + &pointer(name));
    }
    if message.starts_with("unknown field `") {
        return unknown(path.last().unwrap_or(&"")).at(pointer_to(path));
    }
    let expected = match message.rsplit(", expected ").next().filter(|_| !in_list) {
        Some("a string") => "a text",
        Some("a boolean") => "true or false",
        Some("u64") => "a whole number that is not negative",
        Some("a sequence") | None => "a list of strings",
        Some(_) => "an object",
    };
    wrong(path, expected)
}

/// The parser limits the depth of this recursion.
fn wipe(value: &mut Value) {
    match value {
        Value::String(text) => text.zeroize(),
        Value::Array(values) => values.iter_mut().for_each(wipe),
        Value::Object(fields) => fields.values_mut().for_each(wipe),
        _ => {}
    }
}

/// The parser's message, without its quotes from the text, which could be part of a key.
fn said(error: &serde_json::Error) -> String {
    use serde_json::error::Category;
    let what = match error.classify() {
        Category::Eof => "The JSON ends too early",
        Category::Data => "The body is not one JSON object with each field once",
        Category::Io | Category::Syntax => "The body is not JSON",
    };
    format!("{what}, at line {}, column {}.", error.line(), error.column())
}

/// Reads one object into its fields, and refuses duplicates.
struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = JsonBody;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonBody, A::Error> {
        // Wrapped from the start, so that an error wipes the fields that were already read.
        let (mut body, mut count) = (JsonBody(Map::new().into()), 0);
        while let Some(name) = map.next_key::<String>()? {
            if count == JSON_FIELDS_MAX || body.0.get(&name).is_some() {
                return Err(serde::de::Error::custom("duplicate field, or too many fields"));
            }
            body.0[name] = map.next_value()?;
            count += 1;
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::http::{NewZone, SecretText, SecretUpload, UploadRequest};
    use proptest::prelude::*;

    use super::*;

    fn decode<T: DeserializeOwned>(body: &str) -> Result<T, Problem> {
        JsonBody::parse(body.as_bytes())?.decode()
    }

    fn code<T>(result: Result<T, Problem>) -> (Code, Option<String>) {
        let problem = result.err().unwrap();
        (problem.code(), problem.pointer().map(str::to_owned))
    }

    #[test]
    fn null_means_the_same_as_absence() {
        let body = r#"{"secret":"s","policy":null,"acknowledge":null,"compromised":null}"#;
        let upload: SecretUpload = decode(body).unwrap();
        assert_eq!((upload.secret.expose(), upload.policy, upload.compromised), ("s", None, false));
        assert!(upload.acknowledge.is_empty());
        assert!(decode::<NewZone>(r#"{"id":"a","limits":null}"#).unwrap().limits.is_none());
        assert_eq!(code(decode::<NewZone>(r#"{"id":null}"#)), (Code::MissingField, Some("/id".to_owned())));
    }

    #[test]
    fn a_number_is_whole_and_within_its_bounds() {
        let number = |text: &str| {
            let zone: NewZone = decode(&format!(r#"{{"id":"a","limits":{{"keys_max":{text}}}}}"#))?;
            within(zone.limits.unwrap().keys_max, &["limits", "keys_max"], 1_u8, 10)
        };
        assert_eq!((number("3").unwrap(), number("null").unwrap()), (Some(3), None));
        for text in ["0", "11", "259", "-1", "1.5", "\"3\""] {
            assert_eq!(code(number(text)), (Code::InvalidField, Some("/limits/keys_max".to_owned())), "{text}");
        }
    }

    #[test]
    fn an_error_names_its_field() {
        for (body, expected, pointer, detail) in [
            (r#"{"polciy":"region: EU"}"#, Code::UnknownField, "/polciy", "There is no field `polciy` here."),
            (r#"{"polciy":null}"#, Code::UnknownField, "/polciy", "There is no field `polciy` here."),
            (
                r#"{"prewrapped_key":{"a/b":1}}"#,
                Code::UnknownField,
                "/prewrapped_key/a~1b",
                "There is no field `a/b` here.",
            ),
            (
                r#"{"prewrapped_key":{"ticket":null}}"#,
                Code::MissingField,
                "/prewrapped_key/ticket",
                "`ticket` is missing.",
            ),
            (r#"{"prewrapped_key":["a","b","c","d"]}"#, Code::InvalidField, "/prewrapped_key", "must be an object."),
            (r#"{"policy":1}"#, Code::InvalidField, "/policy", "`policy` must be a text."),
            (r#"{"private_key":[]}"#, Code::InvalidField, "/private_key", "must be a text."),
            (r#"{"http2":"x"}"#, Code::InvalidField, "/http2", "must be true or false."),
            (r#"{"acknowledge":"x"}"#, Code::InvalidField, "/acknowledge", "must be a list of strings."),
            (r#"{"acknowledge":["x",null]}"#, Code::InvalidField, "/acknowledge", "must be a list of strings."),
        ] {
            let problem = decode::<UploadRequest>(body).unwrap_err();
            assert_eq!((problem.code(), problem.pointer()), (expected, Some(pointer)), "{body}");
            assert!(problem.detail().ends_with(detail), "{body}: {problem:?}");
        }
    }

    #[test]
    fn a_body_is_one_object_with_each_field_once() {
        let many: Vec<String> = (0..=JSON_FIELDS_MAX).map(|n| format!("\"f{n}\":1")).collect();
        let many = format!("{{{}}}", many.join(","));
        let deep = format!("{{\"a\":{}", "[".repeat(100_000));
        for body in ["", "{", "[]", "1", "null", "{}{}", "{} x", r#"{"a":1,"a":2}"#, r#"{"a":"\ud800"}"#, &many, &deep]
        {
            assert_eq!(code(JsonBody::parse(body.as_bytes())).0, Code::MalformedJson, "{:.40}", body);
        }
        assert_eq!(code(JsonBody::parse(b"{\"a\":\"\xff\"}")).0, Code::MalformedJson);
    }

    #[test]
    fn no_error_repeats_the_input() {
        for body in [
            r#"{"private_key":"c4nary"#,
            r#"{"private_key":"c4nary" x}"#,
            r#""c4nary""#,
            r#"{"k":c4nary}"#,
            r#"{"k":"c4nary"}"#,
            r#"{"prewrapped_key":"c4nary"}"#,
            r#"{"http2":"x, expected c4nary"}"#,
        ] {
            let problem = decode::<UploadRequest>(body).unwrap_err();
            assert!(!format!("{problem:?}").contains("c4nary"), "{problem:?}");
        }
        assert!(!format!("{:?}", SecretText::new("c4nary".to_owned())).contains("c4nary"));
    }

    proptest! {
        #[test]
        fn no_body_panics(body in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = JsonBody::parse(&body).and_then(JsonBody::decode::<UploadRequest>);
        }
    }
}
