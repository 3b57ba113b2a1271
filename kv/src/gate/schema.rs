//! A namespace's JSON Schema. It fetches no references, and its patterns match in linear time.

use cinnabar_kv_api::namespace::Edit;
use cinnabar_runtime::NodeName;
use jsonschema::{PatternOptions, Validator};
use serde_json::Value;
use tonic::Status;

/// Characters of a path or a reason in a message: both can quote a long value.
const QUOTED_CHARS_MAX: usize = 160;

/// A compiled schema. Compiling and checking may take long: call them off the async threads.
pub struct Schema(Option<Validator>);

impl Schema {
    /// Compiles a schema; an empty one allows all values.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` with the reason.
    pub fn compile(text: &str) -> Result<Self, Status> {
        if text.is_empty() {
            return Ok(Self(None));
        }
        let invalid = |problem: String| Status::invalid_argument(format!("schema: {problem}"));
        let schema: Value = serde_json::from_str(text).map_err(|error| invalid(format!("not JSON: {error}")))?;
        let options = jsonschema::options().offline().with_pattern_options(PatternOptions::regex());
        let validator = options.build(&schema).map_err(|error| invalid(quoted(&error.to_string())))?;
        Ok(Self(Some(validator)))
    }

    /// Checks the new values of edits in the namespace `name`.
    ///
    /// # Errors
    /// `guard-failed` with the first key that fails, the path in its value, and the reason.
    pub fn check(&self, name: &NodeName, edits: &[Edit]) -> Result<(), Status> {
        let Some(validator) = &self.0 else { return Ok(()) };
        for edit in edits {
            let Some(problem) = edit.value.as_ref().and_then(|value| problem(validator, value)) else { continue };
            let key = edit.key.escape_ascii();
            let message = format!("guard-failed: namespace {name} has a schema, and the value of `{key}` {problem}");
            return Err(Status::failed_precondition(message));
        }
        Ok(())
    }
}

fn problem(validator: &Validator, value: &[u8]) -> Option<String> {
    let value: Value = match serde_json::from_slice(value) {
        Ok(value) => value,
        Err(error) => return Some(format!("is not JSON: {error}")),
    };
    let error = validator.validate(&value).err()?;
    let (path, reason) = (error.instance_path().to_string(), error.masked().to_string());
    Some(format!("fails at `{}`: {}", quoted(if path.is_empty() { "/" } else { &path }), quoted(&reason)))
}

fn quoted(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(QUOTED_CHARS_MAX).collect()
}
