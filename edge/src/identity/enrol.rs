//! Enrolment: a machine that has only a token joins the cluster.
//!
//! Flow: [`Enrolment::begin`] reads the token and creates the key and the request on this machine; the caller posts
//! [`Enrolment::request`] to `/v1/enrol`; [`Enrolment::finish`] compares the answer with the token's pins
//! and writes the files. A machine enrols again if its certificate cannot be renewed any more, or if its key was
//! copied. This replaces the files, and works while its edge node runs. Invariant: the private key never leaves this
//! machine. An answer is accepted only if it comes from the CA that the token names, for this machine and this key.

use std::path::Path;

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::http::{EnrolRequest, Enrolled};
use cinnabar_runtime::pki::{CertificateRequest, NewKey};
use cinnabar_runtime::{Clock, Env, Role, Tls, TlsFiles, file};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{IdentityError, InMemory, Pins, Sealing, TLS_PURPOSE};
use crate::config::EdgeConfig;
use crate::record_index::forget_signers;

/// Reason why an enrolment failed. No file was written, unless writing itself failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrolError {
    /// The token is invalid.
    #[error(transparent)]
    Token(#[from] cinnabar_authority_api::enrolment::EnrolmentTokenError),
    /// The configuration is for another machine or cluster.
    #[error("{0}")]
    Config(String),
    /// The authority's answer does not match the token's pins.
    #[error("the authority's answer: {0}")]
    Answer(String),
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// A cryptographic library failed.
    #[error("{0}")]
    Failed(String),
}

/// An enrolment in progress: the token, and the new key.
#[derive(derive_more::Debug)]
#[debug("Enrolment({token:?})")]
pub struct Enrolment {
    token: EnrolmentToken,
    key: NewKey,
    /// Does it replace the files of an earlier enrolment?
    again: bool,
}

impl Enrolment {
    /// Reads the token, compares it with the configuration, and creates the key. Writes nothing. `again` is for a
    /// machine that was enrolled before.
    ///
    /// # Errors
    /// [`EnrolError`]; also if a file exists already and `again` is not set, or if the files belong to another machine.
    pub fn begin(token: &str, conf: &EdgeConfig, again: bool) -> Result<Self, EnrolError> {
        let token = EnrolmentToken::parse(token)?;
        let replica = &conf.replica;
        if token.cluster != replica.cluster {
            let problem = format!("replica.cluster: is {}, the token is for {}", replica.cluster, token.cluster);
            return Err(EnrolError::Config(problem));
        }
        if let Some(name) = replica.name.as_ref().filter(|name| name.as_str() != token.machine.as_str()) {
            return Err(EnrolError::Config(format!("replica.name: is {name}, the token is for {}", token.machine)));
        }
        let trust = conf.trust();
        let mut files = [&replica.tls.cert, &replica.tls.key, &replica.tls.ca, &trust].into_iter();
        if let Some(path) = files.find(|path| path.exists() && !again) {
            let problem = format!("{}: exists; --again replaces what an earlier enrolment wrote", path.display());
            return Err(EnrolError::Config(problem));
        }
        if trust.exists() {
            // Its records and attribute keys are in the data directory.
            let pins = Pins::load(&trust).map_err(|error| EnrolError::Config(error.to_string()))?;
            if (&pins.cluster, &pins.machine) != (&token.cluster, &token.machine) {
                let pinned = format!("{} of {}", pins.machine, pins.cluster);
                let problem = format!("{}: is for {pinned}, the token for {}", trust.display(), token.machine);
                return Err(EnrolError::Config(problem));
            }
        }
        let key = NewKey::generate().map_err(|error| EnrolError::Failed(error.to_string()))?;
        Ok(Self { token, key, again })
    }

    /// The body of the request to the authority. It contains the token's secret.
    pub fn request(&self) -> EnrolRequest {
        EnrolRequest { token: self.token.secret.clone().into(), csr: self.key.request_pem.clone() }
    }

    /// Checks the answer and writes certificate, key, CA and pins.
    ///
    /// # Errors
    /// [`EnrolError`].
    pub fn finish(
        self,
        answer: &Enrolled,
        conf: &EdgeConfig,
        sealing: &Sealing,
        env: &Env,
    ) -> Result<Pins, EnrolError> {
        let Enrolled { certificate, ca, .. } = answer;
        let pins = Pins {
            cluster: self.token.cluster.clone(),
            machine: self.token.machine.clone(),
            ca_sha256: hex::encode(self.token.ca_sha256),
            record_key: hex::encode(self.token.record_key.to_bytes()),
        };
        pins.check_ca(ca.as_bytes()).map_err(|problem| EnrolError::Answer(format!("`ca` {problem}")))?;
        let leaf = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|_| EnrolError::Answer("`certificate` is not valid PEM".to_owned()))?;
        let own = CertificateRequest::from_bytes(&self.key.request_der);
        let own = own.map_err(|error| EnrolError::Failed(error.to_string()))?.public_key_der();
        let (_, parsed) = X509Certificate::from_der(&leaf)
            .map_err(|_| EnrolError::Answer("`certificate` is malformed".to_owned()))?;
        if parsed.public_key().raw != own {
            return Err(EnrolError::Answer("`certificate` is for another key".to_owned()));
        }
        let files = &conf.replica.tls;
        let pinned = toml::to_string(&pins).map_err(|error| EnrolError::Failed(error.to_string()))?;
        let trust = conf.trust();
        let key = SecretBytes::new(self.key.key_pem.as_bytes().to_vec());
        let sealed = sealing.close(TLS_PURPOSE, &pins.cluster, &key, &*env.rng).map_err(EnrolError::Failed)?;
        check([ca.as_bytes(), certificate.as_bytes(), key.expose()], &pins, env.clock.clone())?;
        let wanted: [(&Path, &[u8]); 4] = [
            (&files.ca, ca.as_bytes()),
            (&files.key, &sealed),
            (&files.cert, certificate.as_bytes()),
            (&trust, pinned.as_bytes()),
        ];
        let written = write_all(&wanted, self.again);
        if written.is_err() && !self.again {
            for (path, _) in wanted {
                let _ = std::fs::remove_file(path);
            }
        }
        written?;
        // Keys that were learnt after an earlier enrolment are not needed: the token's key leads to the newest one.
        let directory = &conf.replica.data_dir;
        forget_signers(directory).map_err(|source| IdentityError::File { path: directory.clone(), source })?;
        Ok(pins)
    }
}

fn write_all(files: &[(&Path, &[u8])], again: bool) -> Result<(), EnrolError> {
    for (path, bytes) in files {
        let failed = |source| IdentityError::File { path: path.to_path_buf(), source };
        if let Some(directory) = path.parent() {
            cinnabar_kv::files::create_dir(directory).map_err(failed)?;
        }
        file::write_synced(path, bytes, file::PRIVATE, again).map_err(failed)?;
    }
    Ok(())
}

/// Makes the same checks as a start, before anything is written: the chain ends in the pinned CA and names this machine
/// as an edge node of this cluster.
fn check(files: [&[u8]; 3], pins: &Pins, clock: std::sync::Arc<dyn Clock>) -> Result<(), EnrolError> {
    let in_memory = files.map(|bytes| InMemory::new(&SecretBytes::new(bytes.to_vec())));
    let [ca, cert, key] = in_memory.map(|file| file.map_err(|error| EnrolError::Failed(error.to_string())));
    let (ca, cert, key) = (ca?, cert?, key?);
    let files = TlsFiles { ca: ca.path(), cert: cert.path(), key: key.path() };
    let tls = Tls::load(&files, &pins.cluster, clock).map_err(|error| EnrolError::Answer(error.to_string()))?;
    let us = tls.identity();
    if us.role == Role::Edge && us.name.as_str() == pins.machine.as_str() {
        return Ok(());
    }
    Err(EnrolError::Answer(format!("the certificate is for {us}, not for machine {}", pins.machine)))
}
