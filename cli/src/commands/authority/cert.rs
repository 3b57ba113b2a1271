//! `cinnabar cert` and `cinnabar secret`: store, replace and delete keys. Keys come from files or standard input only.

use std::path::PathBuf;

use cinnabar_authority_api::http::{
    CertView, CertificateAnswer, CertificatePage, Deleted, FormerPage, FormerView, KeyLimits, PreviousAccess,
    PrewrapRequest, SecretPut, SecretText, SecretUpload, SecretView, Undone, UploadRequest, Uploaded,
};
use cinnabar_authority_api::records::TlsVersion;
use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

use super::policy::preview;
use super::prewrap::{Prewrap, Target, prewrapped_to};
use super::rest::{AuthorityArgs, Call, Next};
use super::{Reply, deploy, names, request, show, show_as, show_list};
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
        /// Accept this warning: revoked-machine, wider-limits.
        #[arg(long, value_name = "WARNING", value_parser = ["revoked-machine", "wider-limits"])]
        acknowledge: Vec<String>,
    },
    /// Replace the certificate that a new one renews. A hook for certbot, lego and acme.sh, which name the files.
    Deploy {
        /// The zone.
        zone: String,
        #[command(flatten)]
        upload: Upload,
    },
    /// Generate a key pair and a CSR under a policy. `add` without a key, or ACME, stores its certificate.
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
    /// List a zone's deleted and replaced certificates, until they expire: are they exposed, and who could open them?
    Former {
        /// The zone.
        zone: String,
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
    pub prewrap: Prewrap,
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
    /// Accept this warning: few-holders, revoked-machine, wider-limits.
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
        /// Accept this warning: few-holders, revoked-machine.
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

fn secret_of(source: &Source) -> Result<SecretText, CliError> {
    let bytes = source.read()?;
    let text = str::from_utf8(&bytes).map_err(|_| CliError::Usage("not PEM: the file is not text".to_owned()))?;
    Ok(SecretText::new(text.to_owned()))
}

impl Upload {
    /// The request's body.
    pub fn body(&self) -> Result<UploadRequest, CliError> {
        let KeyServer { addresses, key_server_ca, client_certificate, client_key } = &*self.key_server;
        let read = |path: &PathBuf| std::fs::read_to_string(path).map_err(|error| CliError::file(path, error));
        Ok(UploadRequest {
            certificate: self.certificate.as_ref().map(read).transpose()?,
            key_server_ca: key_server_ca.as_ref().map(read).transpose()?,
            client_certificate: client_certificate.as_ref().map(read).transpose()?,
            private_key: self.key_file.as_ref().map(secret_of).transpose()?,
            client_key: client_key.as_ref().map(secret_of).transpose()?,
            key_servers: addresses.clone(),
            policy: self.policy.clone(),
            served_by: self.served_by.clone(),
            min_tls_version: self.min_tls_version.clone(),
            http2: self.http2,
            acknowledge: self.acknowledge.clone(),
            ..UploadRequest::default()
        })
    }

    /// Stores a new certificate, or replaces the one with this id.
    fn store(
        &self,
        at: &AuthorityArgs,
        zone: &str,
        id: Option<String>,
        compromised: bool,
        format: Format,
    ) -> Result<(), CliError> {
        let (method, rest) = id.as_ref().map_or((Method::POST, String::new()), |id| (Method::PUT, format!("/{id}")));
        let path = format!("/v1/zones/{zone}/certificates{rest}{}", self.query());
        let mut body = UploadRequest { compromised: compromised.then_some(true), ..self.body()? };
        let target = Target { zone, method, path, offer: PrewrapRequest { id, ..PrewrapRequest::default() } };
        let sent = self.prewrap.send(at, &target, &mut body, |answer: &Uploaded| answer.index)?;
        sent.map_or(Ok(()), |sent| {
            show_as(format, &sent, |answer| stored(answer, &prewrapped_to(&sent.json), self.dry_run))
        })
    }

    /// The request's query.
    pub fn query(&self) -> &'static str {
        if self.dry_run { "?dry_run=true" } else { "" }
    }
}

fn stored(answer: &Uploaded, prewrapped: &str, dry_run: bool) -> String {
    let certificate = &answer.certificate;
    let mut out = preview(&certificate.policy, &answer.placement, None) + &serves(certificate);
    if let Some(servers) = certificate.key_servers.as_ref().filter(|servers| !servers.is_empty()) {
        out += &format!("Key on   {}; the holders have only the client key\n", names(servers));
    }
    if let Some(machines) = &certificate.served_by {
        out += &format!("Asked by {}\n", people::plain(machines));
    }
    out += prewrapped;
    match dry_run {
        true => out += "checked; nothing was stored\n",
        false => out += &format!("stored as {}, entry {}\n", certificate.id, answer.index),
    }
    out.extend(answer.before.as_ref().map(before));
    out + &way_back(certificate)
}

fn stored_secret(answer: &SecretPut) -> String {
    preview(&answer.policy, &answer.placement, None)
        + &format!("stored as {}, entry {}\n", answer.name, answer.index)
        + &answer.before.as_ref().map(before).unwrap_or_default()
}

/// Advice on how to restore the previous certificate.
pub fn way_back(certificate: &CertView) -> String {
    let Some(until_ms) = certificate.outlook.undo_until_ms else { return String::new() };
    let (zone, id) = (&certificate.zone, &certificate.id);
    format!("Undo     `cinnabar cert undo {zone} {id}` until {}\n", people::date(until_ms / 1000))
}

/// The data centers that could open a key, and the time at which it is really gone.
pub fn before(before: &PreviousAccess) -> String {
    let gone = format!("Gone     {}\n", people::plain(&before.readable_until.message));
    match before.could_open.len() {
        0 => gone,
        _ => format!("Before   {}. {}\n{gone}", names(&before.could_open), people::plain(&before.note)),
    }
}

/// Replaces the object `before` of an answer with two sentences.
fn explain(answer: &mut Value, before: &PreviousAccess) {
    answer["before"] = match before.could_open.len() {
        0 => Value::Null,
        _ => format!("{}. {}", names(&before.could_open), before.note).into(),
    };
    answer["gone"] = before.readable_until.message.as_str().into();
}

/// Runs `cert`.
pub fn run(command: Cert, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let path = |zone: &str| format!("/v1/zones/{zone}/certificates");
    match command {
        Cert::Add { zone, upload } => upload.store(at, &zone, None, false, format),
        Cert::Replace { zone, id, upload, compromised } => upload.store(at, &zone, Some(id), compromised, format),
        Cert::Undo { zone, id, acknowledge } => {
            let words = acknowledge.join(",");
            let query = if words.is_empty() { words } else { format!("?acknowledge={words}") };
            let call = Call { method: Method::POST, ..Call::get(format!("{}/{id}/undo{query}", path(&zone))) };
            at.show(&call, format, brought_back)
        }
        Cert::Deploy { zone, upload } => deploy::run(&zone, upload, at, format),
        Cert::Request(new) => request::make(new, at, format),
        Cert::Requests { zone, id } => request::list(&zone, id.as_deref(), at, format),
        Cert::Cancel { zone, id } => request::cancel(&zone, &id, at, format),
        Cert::List { zone, expiring } => list(at, format, zone.map(|zone| path(&zone)), expiring),
        Cert::Former { zone } => former(at, format, &zone),
        Cert::Show { zone, id } => {
            let call = Call::get(format!("{}/{id}", path(&zone)));
            let Some(Reply { mut json, body }) = at.call::<CertificateAnswer>(&call)? else { return Ok(()) };
            if let (Format::Text, Some(warnings)) = (format, body.warnings) {
                json["warnings"] = warnings.into_iter().map(|warning| warning.message).collect();
            }
            if let (Format::Text, Some(limits)) = (format, &body.certificate.key_limits) {
                json["key_limits"] = widest(limits).into();
            }
            if let (Format::Text, Some(before)) = (format, &body.before) {
                explain(&mut json, before);
            }
            show(format, &json, None)
        }
        Cert::Rm { zone, id } => deleted(at, format, format!("{}/{id}", path(&zone))),
    }
}

fn brought_back(Undone { certificate, index }: &Undone) -> String {
    format!("brought back {}, entry {index}\n{}", certificate.id, serves(certificate))
}

/// Names, kind of key, TLS settings and expiry of a certificate.
pub fn serves(certificate: &CertView) -> String {
    let (kind, end) = (people::plain(&certificate.key_type), people::date(certificate.not_after));
    let http2 = if certificate.tls.http2 { ", HTTP/2" } else { "" };
    let version = if certificate.tls.min_tls_version == TlsVersion::Tls13 { ", TLS 1.3 only" } else { "" };
    let exposed =
        if certificate.outlook.exposed { "Exposed  a lost machine may know this key; replace it\n" } else { "" };
    let key =
        certificate.key_limits.as_ref().map_or_else(String::new, |limits| format!("Its key  {}\n", widest(limits)));
    format!("Serves   {} with {kind}{http2}{version}, expires {end}\n{key}{exposed}", names(&certificate.hostnames))
}

/// The limits that other certificates give the same key pair.
fn widest(KeyLimits { policy, served_by, min_tls_version, certificates }: &KeyLimits) -> String {
    let (served_by, others) = (served_by.as_deref().unwrap_or("all machines"), names(certificates));
    people::plain(&format!("{policy}; served by {served_by}; TLS {min_tls_version} (through {others})"))
}

/// Lists the certificates of a zone, or of all where `path` names none; those that expire soon in expiry order.
fn list(at: &AuthorityArgs, format: Format, path: Option<String>, expiring: Option<u64>) -> Result<(), CliError> {
    let all_zones = path.is_none();
    let query = expiring.map_or(String::new(), |days| format!("?expiring_days={days}"));
    let path = path.unwrap_or_else(|| "/v1/certificates".to_owned()) + &query;
    let mut list =
        at.list(&path, "certificates", |page: CertificatePage| (page.certificates, Next::Total(page.total)))?;
    if let (Some(list), Some(_)) = (&mut list, expiring) {
        list.sort_by_key(|entry| entry.body.certificate.not_after);
    }
    show_list(format, "certificates", list, |CertificateAnswer { certificate: view, warnings, acme, .. }| {
        json!({
            "zone": all_zones.then_some(&view.zone), "id": view.id, "hostnames": view.hostnames,
            "key_type": view.key_type, "policy": view.policy, "served_by": view.served_by, "not_after": view.not_after,
            "exposed": view.outlook.exposed.then_some(true),
            "key_limits": view.key_limits.as_ref().map(widest),
            "renewal_due": view.outlook.renewal_due.then_some(true),
            "acme/state": acme.as_ref().map(|order| &order.state),
            "warnings": Vec::from_iter(warnings.iter().flatten().map(|warning| &warning.code)),
        })
    })
}

fn former(at: &AuthorityArgs, format: Format, zone: &str) -> Result<(), CliError> {
    let path = format!("/v1/zones/{zone}/former_certificates");
    let list = at.list(&path, "certificates", |page: FormerPage| (page.certificates, Next::Total(page.total)))?;
    show_list(
        format,
        "certificates",
        list,
        |FormerView { id, certificate, exposed, revocation, stored_as, before, .. }| {
            let until = &before.readable_until;
            let gone = if until.is_gone { "yes" } else { "when the rotation ends" };
            let gone = until.rotation_due_on.as_ref().map_or(gone.to_owned(), |due| format!("rotation due {due:.10}"));
            let gone = stored_as.as_ref().map_or(gone, |other| format!("no: {other} has the same key"));
            json!({
                "id": id, "hostnames": certificate.hostnames, "issuer": certificate.issuer, "serial": certificate.serial,
                "not_after": certificate.not_after, "exposed": exposed, "could_open": before.could_open, "gone": gone,
                "revocation": revocation.as_ref().map(|at_ca| at_ca.problem.as_ref().unwrap_or(&at_ca.state)),
            })
        },
    )
}

fn deleted(at: &AuthorityArgs, format: Format, path: String) -> Result<(), CliError> {
    let text = |answer: &Deleted| {
        format!("deleted {}, entry {}\n{}", people::plain(&answer.id), answer.index, before(&answer.before))
    };
    at.show(&Call::delete(path), format, text)
}

/// Runs `secret`.
pub fn run_secret(command: Secret, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let path = |zone: &str, name: &str| format!("/v1/zones/{zone}/secrets/{name}");
    match command {
        Secret::Put { zone, name, policy, file, acknowledge, compromised } => {
            use base64ct::{Base64, Encoding};
            let secret = SecretText::new(Base64::encode_string(&file.read()?));
            let body = SecretUpload { secret, policy, acknowledge, compromised };
            let call = Call { secrets: &["secret"], ..Call::send(Method::PUT, path(&zone, &name), &body) };
            at.show(&call, format, stored_secret)
        }
        Secret::Get { zone, name, out, local } => edge::secret(zone, name, &local, &out),
        Secret::Show { zone, name } => at.show_fields::<SecretView>(&Call::get(path(&zone, &name)), format),
        Secret::Rm { zone, name } => deleted(at, format, path(&zone, &name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::authority::tests::{typed, with_placement};

    #[test]
    fn earlier_policies_are_shown_as_sentences() {
        let until = json!({ "is_gone": false, "rotation_due_on": null, "message": "Later." });
        let access = json!({ "could_open": ["fra"], "note": "Note.", "readable_until": until });
        let mut answer = json!({ "before": access });
        explain(&mut answer, &typed(&access));
        assert_eq!(answer, json!({ "before": "fra. Note.", "gone": "Later." }));
    }

    #[test]
    fn a_certificate_is_stored_under_an_id_and_a_secret_under_its_name() {
        let id = "c1".repeat(16);
        let certificate = with_placement(json!({
            "zone": "shop", "id": id, "index": 94, "hostnames": ["a.example"], "key_type": "P-256", "version": 1,
            "key_fingerprint": "", "issuer": "", "signature": "", "not_before": 0, "not_after": 0, "created_ms": 0,
            "modified_ms": 0, "http2": false, "min_tls_version": "1.2",
        }));
        assert!(stored(&typed(&certificate), "", false).ends_with(&format!("stored as {id}, entry 94\n")));
        let secret = with_placement(json!({ "zone": "shop", "name": "api", "index": 94 }));
        assert!(stored_secret(&typed(&secret)).ends_with("stored as api, entry 94\n"));
    }
}
