//! `cinnabar cert request`, `cert requests` and `cert cancel`: key pairs that the authority makes.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::policy::preview;
use super::rest::{AuthorityArgs, Call};
use super::{names, show};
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
    /// Accept this warning: few-holders.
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
fn described(answer: &Value, with_csr: bool) -> String {
    let (field, acme) = (|name: &str| people::value(name, &answer[name]), &answer["acme"]);
    let (zone, id) = (field("zone"), field("id"));
    let mut out = format!("Request  {id} for {}\n", names(&answer["hostnames"]));
    if acme.is_object() {
        let field = |name: &str| people::value(name, &acme[name]);
        out += &format!("ACME     {}; next order {}\n", field("state"), field("next_order_ms"));
        if acme["problem"].is_string() {
            let failures = people::count(acme["failures"].as_u64().unwrap_or(0), "failure");
            out += &format!("Problem  {} ({failures})\n", field("problem"));
        }
    } else if answer["exposed"] == true {
        out += "Exposed  a lost machine may know the key: make a new request\n";
    } else {
        out += &format!("Next     `cinnabar cert add {zone} --certificate CHAIN` until {}\n", field("expires_ms"));
        let lines = answer["csr"].as_str().filter(|_| with_csr).unwrap_or_default().lines();
        out.extend(lines.map(|line| people::plain(line) + "\n"));
    }
    out
}

/// Runs `cert request`.
pub fn make(request: Request, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Request { zone, hosts, policy, served_by, acme, replaces, acknowledge, out } = request;
    let mut body = json!({
        "hostnames": hosts, "policy": policy, "served_by": served_by, "acme": acme.then_some(true),
        "replaces": replaces, "acknowledge": acknowledge,
    });
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty()));
    }
    let Some(answer) = at.call(&Call::post(path(&zone), body))? else { return Ok(()) };
    // Printed first, so that the id is known if the file cannot be written.
    super::show_as(format, &answer, |answer| preview(answer) + &described(answer, out.is_none()))?;
    let csr = answer["csr"].as_str().unwrap_or_default();
    out.map_or(Ok(()), |file| std::fs::write(&file, csr).map_err(|error| CliError::file(&file, error)))
}

/// Runs `cert requests`.
pub fn list(zone: &str, id: Option<&str>, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    if let Some(id) = id {
        let text = |answer: &Value| {
            format!("Policy   {}\n{}", people::value("policy", &answer["policy"]), described(answer, true))
        };
        return at.show(&Call::get(format!("{}/{id}", path(zone))), format, text);
    }
    let columns: &[&str] = &["id", "hostnames", "policy", "expires_ms", "exposed", "acme/state", "acme/problem"];
    at.list(&path(zone), "requests")?.map_or(Ok(()), |answer| show(format, &answer, Some(("requests", columns))))
}

/// Runs `cert cancel`.
pub fn cancel(zone: &str, id: &str, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let text = |answer: &Value| format!("deleted {}, entry {}\n", people::value("id", &answer["id"]), answer["index"]);
    at.show(&Call::delete(format!("{}/{id}", path(zone))), format, text)
}
