//! `cinnabar cert` and `cinnabar secret`: store, replace and delete keys. Keys come from files or standard input only.

use std::path::PathBuf;

use clap::Subcommand;
use hyper::Method;
use serde_json::{Map, Value, json};

use super::policy::preview;
use super::rest::{AuthorityArgs, Call};
use super::seal::{Sealing, sealed_to};
use super::{deploy, len, names, request, show, show_as};
use crate::commands::edge::{self, Local};
use crate::commands::error::CliError;
use crate::commands::files::{Destination, Source};
use crate::commands::people;
use crate::commands::report::Format;

/// `cinnabar cert ...`
#[derive(Subcommand)]
pub enum Cert {
    /// Store a certificate and its key under a policy.
    Add {
        /// The zone that owns its names.
        zone: String,
        #[command(flatten)]
        upload: Upload,
    },
    /// Replace a certificate under its id; omitted options keep their values.
    Replace {
        /// The zone.
        zone: String,
        /// The certificate's id.
        id: String,
        #[command(flatten)]
        upload: Upload,
        /// The old key may be compromised: `undo` cannot restore the old certificate.
        #[arg(long)]
        compromised: bool,
    },
    /// Restore the certificate before the last replacement. Possible for 7 days.
    Undo {
        /// The zone.
        zone: String,
        /// The certificate's id.
        id: String,
    },
    /// Replace the certificate that a new one renews. A hook for certbot, lego and acme.sh, which name the files.
    Deploy {
        /// The zone.
        zone: String,
        #[command(flatten)]
        upload: Upload,
    },
    /// Have the authority make a key pair under a policy. `add` without a key, or ACME, stores its certificate.
    Request(request::Request),
    /// List key pairs that wait for their certificates and automatic renewals, or show one.
    Requests {
        /// The zone.
        zone: String,
        /// The request's id.
        id: Option<String>,
    },
    /// Delete a key pair that waits for its certificate, and end automatic renewals. A stored certificate stays.
    Cancel {
        /// The zone.
        zone: String,
        /// The request's id.
        id: String,
    },
    /// List a zone's certificates.
    List {
        /// The zone; operators may leave it out.
        zone: Option<String>,
        /// Only those that have expired or will within this many days, and expire last for one of their names.
        #[arg(long, value_name = "DAYS")]
        expiring: Option<u64>,
    },
    /// Show a certificate.
    Show {
        /// The zone.
        zone: String,
        /// The certificate's id.
        id: String,
    },
    /// Delete a certificate. Machines that could open its key may still know it: deletion does not change that.
    Rm {
        /// The zone.
        zone: String,
        /// The certificate's id.
        id: String,
    },
}

/// Content of an upload.
#[derive(clap::Args)]
pub struct Upload {
    /// PEM chain, the leaf first.
    #[arg(long, value_name = "FILE")]
    pub certificate: Option<PathBuf>,
    /// PEM private key; '-' is standard input.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<Source>,
    #[command(flatten)]
    pub key_server: Box<KeyServer>,
    #[command(flatten)]
    pub sealing: Sealing,
    /// Policy for the machines that may hold the key; left out of a new certificate, all machines.
    #[arg(long, value_name = "POLICY")]
    policy: Option<String>,
    /// Policy for the machines that may request signatures; left out, all machines.
    #[arg(long, value_name = "POLICY")]
    served_by: Option<String>,
    /// Offer HTTP/2 to visitors; left out of a new certificate, false.
    #[arg(long, value_name = "BOOL")]
    http2: Option<bool>,
    /// The oldest TLS version that visitors may use; left out of a new certificate, 1.2.
    #[arg(long, value_name = "VERSION", value_parser = ["1.2", "1.3"])]
    min_tls_version: Option<String>,
    /// Accept this warning: few-holders.
    #[arg(long, value_name = "WARNING")]
    acknowledge: Vec<String>,
    /// Check everything and store nothing.
    #[arg(long)]
    dry_run: bool,
}

/// The key server of an upload: all of these options, or none.
#[derive(clap::Args)]
pub struct KeyServer {
    /// A key server that has the private key, in place of --key-file. May be given 4 times.
    #[arg(long = "key-server", value_name = "HOST:PORT", conflicts_with = "key_file")]
    #[arg(requires_all = ["key_server_ca", "client_certificate", "client_key"])]
    pub addresses: Vec<String>,
    /// PEM certificates that verify the key servers.
    #[arg(long, value_name = "FILE", requires = "addresses")]
    key_server_ca: Option<PathBuf>,
    /// PEM chain with which edge nodes log in at the key servers.
    #[arg(long, value_name = "FILE", requires = "addresses")]
    client_certificate: Option<PathBuf>,
    /// PEM key of --client-certificate; it is stored under the policy. '-' is standard input.
    #[arg(long, value_name = "FILE", requires = "addresses")]
    client_key: Option<Source>,
}

/// `cinnabar secret ...`
#[derive(Subcommand)]
pub enum Secret {
    /// Store a secret under a policy, or replace it.
    Put {
        /// The zone.
        zone: String,
        /// Its name there.
        name: String,
        /// Policy for the machines that may hold it; left out, all machines.
        #[arg(long, value_name = "POLICY")]
        policy: Option<String>,
        /// The secret, any bytes; '-' is standard input.
        #[arg(long, value_name = "FILE")]
        file: Source,
        /// Accept this warning: few-holders.
        #[arg(long, value_name = "WARNING")]
        acknowledge: Vec<String>,
        /// The old secret may be compromised, and this one is different.
        #[arg(long)]
        compromised: bool,
    },
    /// Read a secret on a machine that satisfies its policy, from that machine's edge node.
    Get {
        /// The zone.
        zone: String,
        /// Its name.
        name: String,
        /// Destination; '-' is standard output.
        #[arg(long, value_name = "FILE", default_value = "-")]
        out: Destination,
        #[command(flatten)]
        local: Local,
    },
    /// Show a secret's metadata, never the secret itself.
    Show {
        /// The zone.
        zone: String,
        /// Its name.
        name: String,
    },
    /// Delete a secret.
    Rm {
        /// The zone.
        zone: String,
        /// Its name.
        name: String,
    },
}

fn text_of(source: &Source) -> Result<String, CliError> {
    let bytes = source.read()?;
    String::from_utf8(bytes.to_vec()).map_err(|_| CliError::Usage("not PEM: the file is not text".to_owned()))
}

impl Upload {
    /// The request's body.
    pub fn body(&self) -> Result<Value, CliError> {
        let mut body = Map::new();
        let KeyServer { addresses, key_server_ca, client_certificate, client_key } = &*self.key_server;
        for (name, path) in [
            ("certificate", &self.certificate),
            ("key_server_ca", key_server_ca),
            ("client_certificate", client_certificate),
        ] {
            let Some(path) = path else { continue };
            let text = std::fs::read_to_string(path).map_err(|error| CliError::file(path, error))?;
            body.insert(name.to_owned(), text.into());
        }
        for (name, source) in [("private_key", &self.key_file), ("client_key", client_key)] {
            let Some(source) = source else { continue };
            body.insert(name.to_owned(), text_of(source)?.into());
        }
        if !addresses.is_empty() {
            body.insert("key_servers".to_owned(), json!(addresses));
        }
        for (name, text) in
            [("policy", &self.policy), ("served_by", &self.served_by), ("min_tls_version", &self.min_tls_version)]
        {
            body.extend(text.as_ref().map(|text| (name.to_owned(), text.as_str().into())));
        }
        body.extend(self.http2.map(|http2| ("http2".to_owned(), http2.into())));
        if !self.acknowledge.is_empty() {
            body.insert("acknowledge".to_owned(), json!(self.acknowledge));
        }
        Ok(body.into())
    }

    fn show(&self, answer: Option<Value>, format: Format) -> Result<(), CliError> {
        answer.map_or(Ok(()), |answer| show_as(format, &answer, |answer| stored(answer, self.dry_run)))
    }

    /// The request's query.
    pub fn query(&self) -> &'static str {
        if self.dry_run { "?dry_run=true" } else { "" }
    }
}

fn stored(answer: &Value, dry_run: bool) -> String {
    let mut out = preview(answer);
    if len(&answer["hostnames"]) > 0 {
        out += &serves(answer);
    }
    if len(&answer["key_servers"]) > 0 {
        out += &format!("Key on   {}; the holders have only the client key\n", names(&answer["key_servers"]));
    }
    if let Some(machines) = answer["served_by"].as_str() {
        out += &format!("Asked by {}\n", people::plain(machines));
    }
    out += &sealed_to(answer);
    // A secret keeps the name that its owner gave it.
    let name = if answer["id"].is_string() { "id" } else { "name" };
    match dry_run {
        true => out += "checked; nothing was stored\n",
        false => out += &format!("stored as {}, entry {}\n", text_in(answer, name), answer["index"]),
    }
    out + &before(answer) + &way_back(answer)
}

/// Advice on how to restore the previous certificate.
pub fn way_back(answer: &Value) -> String {
    if answer["undo_until_ms"].is_null() {
        return String::new();
    }
    let (zone, id) = (text_in(answer, "zone"), text_in(answer, "id"));
    let until = people::value("undo_until_ms", &answer["undo_until_ms"]);
    format!("Undo     `cinnabar cert undo {zone} {id}` until {until}\n")
}

/// A text field of an answer.
pub fn text_in(answer: &Value, name: &str) -> String {
    people::plain(answer[name].as_str().unwrap_or_default())
}

fn before(answer: &Value) -> String {
    let before = &answer["before"];
    match len(&before["could_open"]) {
        0 => String::new(),
        _ => format!("Before   {}. {}\n", names(&before["could_open"]), text_in(before, "note")),
    }
}

/// Secret fields of the request's body.
pub const SECRETS: &[&str] = &["private_key", "client_key"];

/// Runs `cert`.
pub fn run(command: Cert, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let path = |zone: &str| format!("/v1/zones/{zone}/certificates");
    match command {
        Cert::Add { zone, upload } => {
            let path = path(&zone) + upload.query();
            let call = Call { secrets: SECRETS, ..Call::post(path, upload.body()?) };
            upload.show(upload.sealing.send(at, &zone, &call, json!({}))?, format)
        }
        Cert::Replace { zone, id, upload, compromised } => {
            let path = format!("{}/{id}{}", path(&zone), upload.query());
            let mut body = upload.body()?;
            if compromised {
                body["compromised"] = true.into();
            }
            let call = Call { secrets: SECRETS, ..Call::send(Method::PUT, path, body) };
            upload.show(upload.sealing.send(at, &zone, &call, json!({ "id": id }))?, format)
        }
        Cert::Undo { zone, id } => {
            let call = Call { method: Method::POST, ..Call::get(format!("{}/{id}/undo", path(&zone))) };
            at.show(&call, format, brought_back)
        }
        Cert::Deploy { zone, upload } => deploy::run(&zone, upload, at, format),
        Cert::Request(new) => request::make(new, at, format),
        Cert::Requests { zone, id } => request::list(&zone, id.as_deref(), at, format),
        Cert::Cancel { zone, id } => request::cancel(&zone, &id, at, format),
        Cert::List { zone, expiring } => list(at, format, zone.map(|zone| path(&zone)), expiring),
        Cert::Show { zone, id } => {
            let Some(mut answer) = at.call(&Call::get(format!("{}/{id}", path(&zone))))? else { return Ok(()) };
            if format == Format::Text {
                shorten(&mut answer, "message");
            }
            show(format, &answer, None)
        }
        Cert::Rm { zone, id } => deleted(at, format, format!("{}/{id}", path(&zone))),
    }
}

/// Leaves one field of each warning.
fn shorten(certificate: &mut Value, field: &str) {
    let warnings = certificate["warnings"].as_array().into_iter().flatten();
    let warnings: Vec<Value> = warnings.map(|warning| warning[field].clone()).collect();
    if let Some(told) = certificate.get_mut("warnings") {
        *told = warnings.into();
    }
}

fn brought_back(answer: &Value) -> String {
    format!("brought back {}, entry {}\n{}", text_in(answer, "id"), answer["index"], serves(answer))
}

/// Names, kind of key, TLS settings and expiry of a certificate.
pub fn serves(answer: &Value) -> String {
    let (kind, end) = (text_in(answer, "key_type"), people::value("not_after", &answer["not_after"]));
    let http2 = if answer["http2"] == true { ", HTTP/2" } else { "" };
    let version = if answer["min_tls_version"] == "1.3" { ", TLS 1.3 only" } else { "" };
    format!("Serves   {} with {kind}{http2}{version}, expires {end}\n", names(&answer["hostnames"]))
}

/// Lists the certificates of a zone, or of all where `path` names none; those that expire soon in expiry order.
fn list(at: &AuthorityArgs, format: Format, path: Option<String>, expiring: Option<u64>) -> Result<(), CliError> {
    let columns = [
        "zone",
        "id",
        "hostnames",
        "key_type",
        "policy",
        "served_by",
        "not_after",
        "renewal_due",
        "acme/state",
        "warnings",
    ];
    let columns = if path.is_some() { &columns[1..] } else { &columns[..] };
    let query = expiring.map_or(String::new(), |days| format!("?expiring_days={days}"));
    let path = path.unwrap_or_else(|| "/v1/certificates".to_owned()) + &query;
    let Some(mut answer) = at.list(&path, "certificates")? else { return Ok(()) };
    if let (Some(rows), Some(_)) = (answer["certificates"].as_array_mut(), expiring) {
        rows.sort_by_key(|row| row["not_after"].as_u64());
    }
    if format == Format::Text {
        answer["certificates"].as_array_mut().into_iter().flatten().for_each(|row| shorten(row, "code"));
    }
    show(format, &answer, Some(("certificates", columns)))
}

fn deleted(at: &AuthorityArgs, format: Format, path: String) -> Result<(), CliError> {
    let text =
        |answer: &Value| format!("deleted {}, entry {}\n{}", text_in(answer, "id"), answer["index"], before(answer));
    at.show(&Call::delete(path), format, text)
}

/// Runs `secret`.
pub fn run_secret(command: Secret, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let path = |zone: &str, name: &str| format!("/v1/zones/{zone}/secrets/{name}");
    match command {
        Secret::Put { zone, name, policy, file, acknowledge, compromised } => {
            use base64ct::{Base64, Encoding};
            let secret = Base64::encode_string(&file.read()?);
            let mut body = json!({ "secret": secret });
            if let Some(policy) = policy {
                body["policy"] = policy.into();
            }
            if !acknowledge.is_empty() {
                body["acknowledge"] = json!(acknowledge);
            }
            if compromised {
                body["compromised"] = true.into();
            }
            let call = Call { secrets: &["secret"], ..Call::send(Method::PUT, path(&zone, &name), body) };
            at.show(&call, format, |answer| stored(answer, false))
        }
        Secret::Get { zone, name, out, local } => edge::secret(zone, name, &local, &out),
        Secret::Show { zone, name } => {
            let answer = at.call(&Call::get(path(&zone, &name)))?;
            answer.map_or(Ok(()), |answer| show(format, &answer, None))
        }
        Secret::Rm { zone, name } => deleted(at, format, path(&zone, &name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_stored_under_an_id_and_a_secret_under_its_name() {
        let text = |answer| stored(&answer, false);
        let certificate = json!({ "zone": "shop", "id": "c1", "index": 94 });
        assert!(text(certificate).ends_with("stored as c1, entry 94\n"));
        let secret = json!({ "zone": "shop", "name": "api", "index": 94 });
        assert!(text(secret).ends_with("stored as api, entry 94\n"));
    }
}
