//! Follows the edge node: its notices, and its answers, which go into the catalog and the files.
//!
//! Flow: the stream of notices is opened before the first request, so no change is missed. A notice costs requests for
//! its own names only; any error makes the next attempt list everything. Invariant: a name leaves the catalog only by a
//! successful response of a node that is ready.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use cinnabar_authority_api::names::NameError;
use cinnabar_authority_api::{CertId, Hostname, ZoneId};
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::{Response, Status, Streaming};

use super::catalog::{Catalog, Certificate};
use super::directory::{Directory, file_name};
use super::stub;
use crate::commands::error::CliError;

/// Longest wait for one response.
const RESPONSE_MAX: Duration = Duration::from_secs(10);
/// Time for which further notices are collected after the first one: an upload changes several records.
const BATCH: Duration = Duration::from_millis(50);
/// TLS 1.3 on the wire.
const TLS13: u32 = 0x0304;

/// The edge node, and what it has reported.
pub struct Source {
    socket: PathBuf,
    client: EdgeClient,
    stream: Option<Streaming<proto::CertificatesChanged>>,
    /// Notices that are not handled yet. The empty one stands for everything.
    notices: BTreeSet<String>,
    /// The answers so far. It is complete after a successful [`Source::fetch`].
    pub catalog: Catalog,
    /// A message for each name with a certificate that cannot be written.
    pub unusable: BTreeMap<String, String>,
}

impl Source {
    /// The node at this absolute path, which is also written into the stubs.
    pub fn new(socket: PathBuf) -> Self {
        let (client, notices) = (EdgeClient::new(&socket), BTreeSet::from([String::new()]));
        Self { socket, client, stream: None, notices, catalog: Catalog::default(), unusable: BTreeMap::new() }
    }

    /// Makes the next fetch list everything.
    pub fn expire(&mut self) {
        self.notices = BTreeSet::from([String::new()]);
    }

    /// Is there anything to fetch?
    pub fn is_due(&self) -> bool {
        !self.notices.is_empty()
    }

    /// Waits for notices, at most until this time.
    pub async fn wait(&mut self, mut until: Instant) {
        while let Some(stream) = &mut self.stream {
            match timeout_at(until, stream.message()).await {
                Ok(Ok(Some(notice))) => {
                    self.notices.insert(notice.name);
                    until = until.min(Instant::now() + BATCH);
                }
                Ok(_) => {
                    self.stream = None;
                    self.expire();
                }
                Err(_) => return,
            }
            if Instant::now() >= until {
                return;
            }
        }
        sleep_until(until).await;
    }

    /// Handles the notices: updates the catalog and offers the files of certificates.
    pub async fn fetch(&mut self, directory: &mut Directory) -> Result<(), CliError> {
        let notices = std::mem::replace(&mut self.notices, BTreeSet::from([String::new()]));
        let mut agent = self.client.agent();
        let health = self.response(agent.status(proto::StatusRequest {})).await?.health;
        // A stale node still signs, but it may lack certificates that the directory has.
        if health != "ready" && !(health == "stale" && directory.is_empty()) {
            let message = format!("the edge node is {health}; the files stay as they are until it is ready");
            return Err(CliError::Unreachable(message));
        }
        if self.stream.is_none() {
            let mut stream = self.response(agent.watch_certificates(proto::WatchCertificatesRequest {})).await?;
            // The first notice is for everything, like the listing that follows.
            self.response(async { stream.message().await.map(Response::new) }).await?;
            self.stream = Some(stream);
        }
        // A name whose record is refused has an error for an answer, and is missing in the listing.
        if notices.contains("") || self.fetch_names(&notices, directory).await.is_err() || !self.catalog.knows(&notices)
        {
            self.fetch_all(directory).await?;
        }
        self.notices.clear();
        Ok(())
    }

    async fn fetch_names(&mut self, notices: &BTreeSet<String>, directory: &mut Directory) -> Result<(), CliError> {
        let (mut agent, mut written) = (self.client.agent(), HashSet::new());
        for name in self.catalog.concerned(notices) {
            let request = proto::CertificatesRequest { hostname: name.to_string(), acme_challenge: false };
            let found = self.response(agent.certificates(request)).await?.certificates;
            self.catalog.names.remove(&name);
            self.unusable.remove(name.as_str());
            // The others are those of its wildcard.
            for certificate in found.iter().filter(|certificate| certificate.serves == name.as_str()) {
                self.insert(certificate, directory, &mut written)?;
            }
        }
        Ok(())
    }

    async fn fetch_all(&mut self, directory: &mut Directory) -> Result<(), CliError> {
        let (mut agent, mut written, mut after) = (self.client.agent(), HashSet::new(), String::new());
        self.catalog.names.clear();
        self.unusable.clear();
        loop {
            let page = self.response(agent.list_certificates(proto::ListCertificatesRequest { after })).await?;
            for certificate in &page.certificates {
                self.insert(certificate, directory, &mut written)?;
            }
            if page.next.is_empty() {
                return Ok(());
            }
            after = page.next;
        }
    }

    /// Notes that a certificate serves a name, and offers its file unless that is in `written`.
    fn insert(
        &mut self,
        found: &proto::Certificate,
        directory: &mut Directory,
        written: &mut HashSet<(String, u64)>,
    ) -> Result<(), CliError> {
        let (name, zone, id) = match checked(found) {
            Ok(checked) => checked,
            Err(error) => {
                self.unusable.insert(found.serves.clone(), error.to_string());
                return Ok(());
            }
        };
        let (file, version) = (file_name(&zone, &id), found.version);
        if !written.contains(&(file.clone(), version)) {
            let pem = match stub::pem(&zone, &id, &found.chain, &self.socket) {
                Ok(pem) => pem,
                Err(reason) => {
                    self.unusable.insert(found.serves.clone(), format!("{file}: {reason}"));
                    return Ok(());
                }
            };
            directory.offer(&file, &pem)?;
            let certificate = Certificate {
                id: id.to_string(),
                hostnames: stub::hostnames(&found.chain).unwrap_or_default(),
                kind: found.kind,
                needs_tls13: found.min_tls_version >= TLS13,
            };
            self.catalog.certificates.insert(file.clone(), certificate);
            written.insert((file.clone(), version));
        }
        self.catalog.names.entry(name).or_default().push(file);
        Ok(())
    }

    async fn response<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, CliError> {
        let away = |reason: &str| {
            let socket = self.socket.display();
            CliError::Unreachable(format!("no edge node answers at {socket}: {reason}; --socket names its socket"))
        };
        match timeout(RESPONSE_MAX, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            // A status that the node sent has no source.
            Ok(Err(status)) if status.source().is_none() => Err(CliError::status(&status)),
            Ok(Err(status)) => Err(away(status.message())),
            Err(_) => Err(away("timeout")),
        }
    }
}

/// The names of a certificate. They become parts of paths and commands.
fn checked(found: &proto::Certificate) -> Result<(Hostname, ZoneId, CertId), NameError> {
    Ok((found.serves.parse()?, found.zone.parse()?, found.id.parse()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_from_outside_becomes_a_path_or_a_command() {
        let (serves, zone, id) = ("*.shop.example".to_owned(), "shop".to_owned(), "a".repeat(32));
        let good = proto::Certificate { serves, zone, id, ..Default::default() };
        assert!(checked(&good).is_ok());
        for bad in ["../a.example", "a.example b.example", "a.example;help", "a.example\n", "!a.example", "*", ""] {
            assert!(checked(&proto::Certificate { serves: bad.to_owned(), ..good.clone() }).is_err(), "{bad}");
            assert!(checked(&proto::Certificate { zone: bad.to_owned(), ..good.clone() }).is_err(), "{bad}");
            assert!(checked(&proto::Certificate { id: bad.to_owned(), ..good.clone() }).is_err(), "{bad}");
        }
    }
}
