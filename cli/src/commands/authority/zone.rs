//! `cinnabar zone` and `cinnabar token`: customers' domains and limits, and the tokens of customers and operators.

use clap::Subcommand;
use hyper::Method;
use serde_json::{Map, Value, json};

use super::rest::{AuthorityArgs, Call};
use super::show;
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Seconds of a day.
const DAY_S: u64 = 24 * 3600;

/// `cinnabar zone ...`
#[derive(Subcommand)]
pub enum Zone {
    /// Create a zone. Domains of different zones must not overlap.
    Add {
        /// Its id: 1 to 63 of a-z, 0-9, '-' and '.'.
        id: String,
        /// A domain that it owns, with all subdomains; may be repeated.
        #[arg(long, required = true)]
        domain: Vec<String>,
        #[command(flatten)]
        limits: Limits,
    },
    /// Change a zone; omitted options keep their values.
    Set {
        /// The zone.
        id: String,
        /// All its domains; they replace the old ones.
        #[arg(long)]
        domain: Vec<String>,
        #[command(flatten)]
        limits: Limits,
    },
    /// List zones.
    List,
    /// Show a zone.
    Show {
        /// The zone.
        id: String,
    },
    /// Remove a zone that holds no key.
    Rm {
        /// The zone.
        id: String,
    },
}

/// Limits of a zone.
#[derive(clap::Args)]
pub struct Limits {
    /// Least number of data centres that should hold a key.
    #[arg(long, value_name = "N")]
    data_centers_min: Option<u16>,
    /// Most certificates and secrets.
    #[arg(long, value_name = "N")]
    keys_max: Option<u32>,
    /// Changes a minute.
    #[arg(long, value_name = "N")]
    changes_per_minute: Option<u32>,
}

/// `cinnabar token ...`
#[derive(Subcommand)]
pub enum Token {
    /// Create a token for a zone, or for an operator. It is shown once.
    Create {
        #[command(flatten)]
        owner: Owner,
        /// Name of the token; an operator's needs one.
        #[arg(long, default_value = "", required_if_eq("operator", "true"))]
        name: String,
        /// Days until it expires. Without it a zone's does not expire; an operator's expires with the certificate that
        /// created it.
        #[arg(long, value_name = "N")]
        days: Option<u64>,
    },
    /// List the tokens of a zone, or operators'; never the tokens themselves.
    List {
        #[command(flatten)]
        owner: Owner,
    },
    /// Revoke a token.
    Revoke {
        #[command(flatten)]
        owner: Owner,
        /// The token's id.
        id: String,
    },
}

/// Owner of the tokens.
#[derive(clap::Args)]
#[group(required = true, multiple = false)]
pub struct Owner {
    /// The zone's.
    #[arg(long)]
    zone: Option<String>,
    /// Operators'.
    #[arg(long)]
    operator: bool,
}

impl Owner {
    fn path(&self) -> String {
        match &self.zone {
            Some(zone) => format!("/v1/zones/{zone}/tokens"),
            None => "/v1/operator_tokens".to_owned(),
        }
    }
}

impl Limits {
    fn body(&self, domains: Vec<String>) -> Map<String, Value> {
        let mut body = Map::new();
        if !domains.is_empty() {
            body.insert("domains".to_owned(), json!(domains));
        }
        let mut limits = Map::new();
        limits.extend(self.data_centers_min.map(|n| ("data_centers_min".to_owned(), n.into())));
        limits.extend(self.keys_max.map(|n| ("keys_max".to_owned(), n.into())));
        limits.extend(self.changes_per_minute.map(|n| ("changes_per_minute".to_owned(), n.into())));
        if !limits.is_empty() {
            body.insert("limits".to_owned(), limits.into());
        }
        body
    }
}

/// Runs `zone`.
pub fn run(command: Zone, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let columns: &[&str] = &["id", "domains", "keys"];
    let path = |id: &str| format!("/v1/zones/{id}");
    let call = match command {
        Zone::Add { id, domain, limits } => {
            let mut body = limits.body(domain);
            body.insert("id".to_owned(), id.into());
            Call::post("/v1/zones", body.into())
        }
        Zone::Set { id, domain, limits } => Call::send(Method::PATCH, path(&id), limits.body(domain).into()),
        Zone::List => {
            let answer = at.list("/v1/zones", "zones")?;
            return answer.map_or(Ok(()), |answer| show(format, &answer, Some(("zones", columns))));
        }
        Zone::Show { id } => Call::get(path(&id)),
        Zone::Rm { id } => return removed(at, format, path(&id)),
    };
    at.call(&call)?.map_or(Ok(()), |answer| show(format, &answer, None))
}

/// Runs `token`.
pub fn run_token(command: Token, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    match command {
        Token::Create { owner, name, days } => {
            let mut body = json!({ "name": name });
            if let Some(days) = days {
                body["expires_in_s"] = days.saturating_mul(DAY_S).into();
            }
            at.show_token(&Call::post(owner.path(), body), format)
        }
        Token::List { owner } => {
            let columns: &[&str] = &["id", "name", "made_by", "expires_on"];
            let answer = at.call(&Call::get(owner.path()))?;
            answer.map_or(Ok(()), |answer| show(format, &answer, Some(("tokens", columns))))
        }
        Token::Revoke { owner, id } => removed(at, format, format!("{}/{id}", owner.path())),
    }
}

fn removed(at: &AuthorityArgs, format: Format, path: String) -> Result<(), CliError> {
    let text = |answer: &Value| format!("deleted {}\n", people::value("id", &answer["id"]));
    at.show(&Call::delete(path), format, text)
}
