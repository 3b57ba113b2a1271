//! The parameters of a request's query. One that its route does not list is an error.

use cinnabar_authority_api::http::Paging;
use percent_encoding::percent_decode_str;

use super::cloudflare_types::paging;
use crate::problem::{Code, Problem, echo};

/// Names and values of the parameters.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Reads a query, the text after `?`, that may have the `known` parameters.
    ///
    /// # Errors
    /// `invalid-field` when it is not UTF-8, or contains a parameter twice or an unknown one.
    pub fn parse(text: &str, known: &[&str]) -> Result<Self, Problem> {
        let mut pairs: Vec<(String, String)> = Vec::new();
        for part in text.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let decode = |text: &str| percent_decode_str(text).decode_utf8().map(|text| text.into_owned());
            let (Ok(name), Ok(value)) = (decode(name), decode(value)) else {
                return Err(Problem::new(Code::InvalidField, "The query is not UTF-8."));
            };
            if pairs.iter().any(|(earlier, _)| *earlier == name) {
                let detail = format!("The parameter `{}` appears twice.", echo(&name));
                return Err(Problem::new(Code::InvalidField, detail));
            }
            pairs.push((name, value));
        }
        if let Some((name, _)) = pairs.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            return Err(Problem::new(Code::InvalidField, format!("There is no parameter `{}` here.", echo(name))));
        }
        Ok(Self(pairs))
    }

    /// The value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(held, _)| held == name).map(|(_, value)| value.as_str())
    }

    /// Reads `true` or `false`; an absent parameter is false.
    ///
    /// # Errors
    /// `invalid-field`.
    pub fn flag(&self, name: &'static str) -> Result<bool, Problem> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Problem::new(Code::InvalidField, format!("The parameter `{name}` must be true or false."))),
        }
    }

    /// Reads a whole number within bounds.
    ///
    /// # Errors
    /// `invalid-field`.
    pub fn number(&self, name: &'static str, least: u64, most: u64) -> Result<Option<u64>, Problem> {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse() {
            Ok(number) if (least..=most).contains(&number) => Ok(Some(number)),
            _ => {
                let detail = format!("The parameter `{name}` must be a whole number from {least} to {most}.");
                Err(Problem::new(Code::InvalidField, detail))
            }
        }
    }

    /// Reads the two parameters of lists.
    ///
    /// # Errors
    /// `invalid-field`.
    pub fn paging(&self) -> Result<Paging, Problem> {
        paging(self.get("page"), self.get("per_page"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_and_unknown_ones_are_refused() {
        let parse = |text: &str| Query::parse(text, &["page", "per_page", "dry_run", "days", "a"]);
        let query = parse("page=2&per_page=5&dry_run=true&&").unwrap();
        let paging = query.paging().unwrap();
        assert_eq!((paging.page, paging.per_page, query.flag("dry_run").unwrap()), (2, 5, true));
        assert!(!query.flag("all").unwrap());
        assert!(parse("dryrun=true").is_err());
        for bad in ["a=1&a=2", "a=%ff"] {
            assert_eq!(parse(bad).unwrap_err().code(), Code::InvalidField, "{bad}");
        }
        let number = |text| parse(text).unwrap().number("days", 1, 9);
        assert_eq!((number("days=9").unwrap(), number("").unwrap()), (Some(9), None));
        assert!(["days=0", "days=10", "days=x", "days="].into_iter().all(|text| number(text).is_err()));
        assert!(parse("dry_run=yes").unwrap().flag("dry_run").is_err());
        assert!(parse("page=0").unwrap().paging().is_err());
    }
}
