//! `cinnabar cert request`, `cert requests` and `cert cancel`: key pairs that the authority makes.

use std::path::PathBuf;

use cinnabar_authority_api::http::{KeyPairRequest, RequestDeleted, RequestPage, RequestView, Requested};
use serde_json::json;

use super::policy::preview;
use super::rest::{AuthorityArgs, Call, Next};
use super::{names, show_list};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// The options of `cert request`.
#[derive(clap::Args)]
pub struct Request {
    /// The zone that owns the names.
    zone: String,
    /// The names of the certificate, with commas between them.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required_unless_present = "replaces")]
    hosts: Vec<String>,
    /// Policy for the machines that may hold the key; left out of a new certificate, all machines.
    #[arg(long, value_name = "POLICY")]
    policy: Option<String>,
    /// Policy for the machines that may request signatures; left out, all machines.
    #[arg(long, value_name = "POLICY", conflicts_with = "replaces")]
    served_by: Option<String>,
    /// Get the certificate from the operator's ACME CA, and renew it. Not for wildcards.
    #[arg(long, conflicts_with = "out")]
    acme: bool,
    /// The key pair is for this stored certificate; omitted options keep their values.
    #[arg(long, value_name = "ID")]
    replaces: Option<String>,
    /// Accept this warning: few-holders, revoked-machine.
    #[arg(long, value_name = "WARNING")]
    acknowledge: Vec<String>,
    /// Write the certificate signing request to this file instead of printing it.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

fn path(zone: &str) -> String {
    format!("/v1/zones/{zone}/requests")
}

/// The lines about a request. The signing request is left out if it is not needed, or if it is in a file.
fn described(request: &RequestView, with_csr: bool) -> String {
    let mut out = format!("Request  {} for {}\n", request.id, names(&request.hostnames));
    match (&request.acme, &request.key) {
        (Some(order), _) => {
            let next = people::value("next_order_ms", &order.next_order_ms.into());
            out += &format!("ACME     {}; next order {next}\n", people::plain(&order.state));
            if let Some(problem) = &order.problem {
                let failures = people::count(order.failures.into(), "failure");
                out += &format!("Problem  {} ({failures})\n", people::plain(problem));
            }
        }
        (None, Some(key)) if key.exposed => out += "Exposed  a lost machine may know the key: make a new request\n",
        (None, Some(key)) => {
            let (zone, until) = (&request.zone, people::date(key.expires_ms / 1000));
            out += &format!("Next     `cinnabar cert add {zone} --certificate CHAIN` until {until}\n");
            out.extend(key.csr.lines().filter(|_| with_csr).map(|line| people::plain(line) + "\n"));
        }
        (None, None) => {}
    }
    out
}

/// Runs `cert request`.
pub fn make(request: Request, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Request { zone, hosts, policy, served_by, acme, replaces, acknowledge, out } = request;
    let body =
        KeyPairRequest { hostnames: hosts, policy, served_by, acknowledge, acme: acme.then_some(true), replaces };
    let Some(answer) = at.call(&Call::post(path(&zone), &body))? else { return Ok(()) };
    // Printed first, so that the id is known if the file cannot be written.
    super::show_as(format, &answer, |Requested { request, placement, .. }| {
        preview(&request.policy, placement, None) + &described(request, out.is_none())
    })?;
    let csr = answer.body.request.key.map(|key| key.csr).unwrap_or_default();
    out.map_or(Ok(()), |file| std::fs::write(&file, csr).map_err(|error| CliError::file(&file, error)))
}

/// Runs `cert requests`.
pub fn list(zone: &str, id: Option<&str>, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    if let Some(id) = id {
        let text =
            |answer: &RequestView| format!("Policy   {}\n{}", people::plain(&answer.policy), described(answer, true));
        return at.show(&Call::get(format!("{}/{id}", path(zone))), format, text);
    }
    let list = at.list(&path(zone), "requests", |page: RequestPage| (page.requests, Next::Total(page.total)))?;
    show_list(format, "requests", list, |RequestView { id, hostnames, policy, key, acme, .. }| {
        let (key, acme) = (key.as_ref(), acme.as_ref());
        json!({
            "id": id, "hostnames": hostnames, "policy": policy,
            // Null would be shown as `never`.
            "expires_ms": key.map_or(json!(""), |key| key.expires_ms.into()),
            "exposed": key.is_some_and(|key| key.exposed).then_some(true),
            "acme/state": acme.map(|order| &order.state), "acme/problem": acme.and_then(|order| order.problem.as_ref()),
        })
    })
}

/// Runs `cert cancel`.
pub fn cancel(zone: &str, id: &str, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let text = |answer: &RequestDeleted| {
        let before = answer.before.as_ref().map(super::cert::before).unwrap_or_default();
        format!("deleted {}, entry {}\n{before}", answer.id, answer.index)
    };
    at.show(&Call::delete(format!("{}/{id}", path(zone))), format, text)
}
