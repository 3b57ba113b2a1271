//! `cinnabar zone` and `cinnabar token`: customers' domains and limits, and the tokens of customers and operators.

use cinnabar_authority_api::http::{
    LimitsRequest, NewToken, NewZone, Removed, TokenList, TokenRequest, TokenView, ZoneChange, ZonePage, ZoneView,
};
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use super::rest::{AuthorityArgs, Call, Next};
use super::show_list;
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
    /// Least number of data centers that should hold a key.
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
    fn body(self) -> Option<LimitsRequest> {
        let data_centers_min = self.data_centers_min.map(u64::from);
        let (keys_max, changes_per_minute) = (self.keys_max.map(u64::from), self.changes_per_minute.map(u64::from));
        let any = data_centers_min.or(keys_max).or(changes_per_minute);
        any.map(|_| LimitsRequest { data_centers_min, keys_max, changes_per_minute })
    }
}

/// Runs `zone`.
pub fn run(command: Zone, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let path = |id: &str| format!("/v1/zones/{id}");
    let call = match command {
        Zone::Add { id, domain, limits } => {
            Call::post("/v1/zones", &NewZone { id, domains: domain, limits: limits.body() })
        }
        Zone::Set { id, domain, limits } => {
            Call::send(Method::PATCH, path(&id), &ZoneChange { domains: domain, limits: limits.body() })
        }
        Zone::List => {
            let list = at.list("/v1/zones", "zones", |page: ZonePage| (page.zones, Next::Total(page.total)))?;
            let row = |zone: &ZoneView| json!({ "id": zone.id, "domains": zone.domains, "keys": zone.keys });
            return show_list(format, "zones", list, row);
        }
        Zone::Show { id } => Call::get(path(&id)),
        Zone::Rm { id } => return removed(at, format, path(&id)),
    };
    at.show_fields::<ZoneView>(&call, format)
}

/// Runs `token`.
pub fn run_token(command: Token, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    match command {
        Token::Create { owner, name, days } => {
            let body = TokenRequest { name: Some(name), expires_in_s: days.map(|days| days.saturating_mul(DAY_S)) };
            // As text, only the token is printed, so that it can go into a file.
            at.show(&Call::post(owner.path(), &body), format, |made: &NewToken| format!("{}\n", made.text.expose()))
        }
        Token::List { owner } => {
            let list = at.list(&owner.path(), "tokens", |list: TokenList| (list.tokens, Next::After(None)))?;
            let row = |token: &TokenView| {
                let TokenView { id, name, made_by, expires_on } = token;
                json!({ "id": id, "name": name, "made_by": made_by, "expires_on": expires_on })
            };
            show_list(format, "tokens", list, row)
        }
        Token::Revoke { owner, id } => removed(at, format, format!("{}/{id}", owner.path())),
    }
}

fn removed(at: &AuthorityArgs, format: Format, path: String) -> Result<(), CliError> {
    let text = |answer: &Removed| format!("deleted {}\n", people::plain(&answer.id));
    at.show(&Call::delete(path), format, text)
}
