//! Client of the issuer's process, for `serve`.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::{PublicKey, SecretBytes};
use cinnabar_authority_api::client::Certificate;
use cinnabar_authority_api::records::PolicyRef;
use cinnabar_authority_api::{Generation, MachineId};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::local::{LocalPeer, dial};
use cinnabar_runtime::users;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::audit::mirror::{Lines, Position};
use crate::calls::{
    ANSWER_BYTES_MAX, Access, Answer, CALL_BYTES_MAX, CaAction, Call, Exported, NextCa, PublicKeyDigest, SignedIn,
    State, receive, send,
};
use crate::digest::sha256;
use crate::limits::ISSUER_CALLS_MAX;
use crate::problem::{Code, Problem, internal};

/// Time between two requests for the state of the issuer's keys.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest duration of such a request.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest duration of any other call: a new generation is sealed to passphrases, each of which takes seconds.
const CALL_MAX: Duration = Duration::from_secs(60);

/// Connection to the issuer's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerSocket {
    /// Its socket.
    pub socket: PathBuf,
    /// The user that it runs as, a name or a number; if left out, the user of this process.
    #[serde(default, deserialize_with = "users::one")]
    pub user: Option<u32>,
}

/// Client of the issuer's process.
pub struct Remote {
    socket: PathBuf,
    /// User id that the issuer's process must have.
    user: u32,
    state: Mutex<Result<State, Problem>>,
    /// Limits the calls at the same time: fewer than the issuer accepts from one user.
    calls: Semaphore,
    /// Number of the newest request for the state that has started.
    begun: AtomicU64,
    /// Number of the last such request that has ended. Held during a request, so that there is one at a time.
    ended: tokio::sync::Mutex<u64>,
}

impl Remote {
    /// Creates the client, without a call.
    pub fn new(conf: &IssuerSocket) -> Self {
        let user = conf.user.unwrap_or_else(|| rustix::process::geteuid().as_raw());
        let state = Mutex::new(Err(silent(&"not contacted yet")));
        let (calls, ended) = (Semaphore::new(ISSUER_CALLS_MAX), tokio::sync::Mutex::default());
        Self { socket: conf.socket.clone(), user, state, calls, begun: AtomicU64::new(0), ended }
    }

    /// Last reported state of the issuer's keys.
    ///
    /// # Errors
    /// `unavailable` when it did not answer.
    pub fn state(&self) -> Result<State, Problem> {
        self.state.lock().clone()
    }

    /// Access to the secret key of a generation that has this public key.
    pub fn access(&self, generation: Generation, public_key: &[u8]) -> Access {
        // It is unknown whether a process that does not answer has the key. It does not count as missing.
        self.state().map_or(Access::Sealed, |state| state.access(generation, &sha256(public_key)))
    }

    /// Can machines get keys of a generation with this public key? True if it is open, or if keys are made unattended.
    pub fn serves_machines(&self, generation: Generation, public_key: &[u8]) -> bool {
        let wanted = (generation, sha256(public_key));
        let unattended = || self.state().is_ok_and(|state| state.unattended.contains(&wanted));
        self.access(generation, public_key) == Access::Open || unattended()
    }

    /// Requests the state of the keys. Callers that wait at the same time share the next answer.
    pub async fn refresh(&self) {
        let before = self.begun.load(Ordering::Acquire);
        let mut ended = self.ended.lock().await;
        if *ended > before {
            return;
        }
        let this = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let state = match self.call_within(POLL_TIMEOUT, &Call::State).await {
            Ok(Answer::State(state)) => Ok(state),
            Ok(_) => Err(unexpected()),
            Err(problem) => Err(problem),
        };
        let was = std::mem::replace(&mut *self.state.lock(), state.clone());
        match (was, state) {
            (Ok(_), Err(problem)) => tracing::error!(problem = problem.detail(), "no key can be issued"),
            (Err(_), Ok(_)) => tracing::info!("the issuer's process answers"),
            _ => {}
        }
        *ended = this;
    }

    /// Requests the state every second, until the future is dropped.
    pub async fn watch(&self) {
        loop {
            self.refresh().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Opens the private half of a policy's key.
    ///
    /// # Errors
    /// Errors of the issuer; `unavailable` when it does not answer.
    pub async fn policy_key(
        &self,
        generation: Generation,
        policy: &PolicyRef,
        public_key: [u8; 32],
        ciphertext: &[u8],
        why: &str,
    ) -> Result<PolicySecretKey, Problem> {
        let (policy, ciphertext, why) = (*policy, ciphertext.to_vec(), why.to_owned());
        let call = Call::PolicyKey { generation, policy, public_key, ciphertext, why };
        let Answer::Key(secret) = self.call(&call).await? else { return Err(unexpected()) };
        let key = PolicySecretKey::from_bytes(&secret.0).map_err(|error| internal("a policy key", &error))?;
        if *key.public_key().as_bytes() == public_key { Ok(key) } else { Err(unexpected()) }
    }

    /// Issues a machine's attribute key.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn machine_key(
        &self,
        machine: &MachineId,
        (generation, public_key): (Generation, PublicKeyDigest),
        attributes: &[(String, String)],
    ) -> Result<SecretBytes, Problem> {
        let (machine, attributes) = (machine.clone(), attributes.to_vec());
        match self.call(&Call::MachineKey { machine, generation, public_key, attributes }).await? {
            Answer::Key(secret) => Ok(secret.0),
            _ => Err(unexpected()),
        }
    }

    /// Makes the next generation.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn new_generation(
        &self,
        (last, public_key): (Generation, PublicKeyDigest),
        after: Generation,
    ) -> Result<(Generation, PublicKey), Problem> {
        let made = self.call(&Call::MakeGeneration { last, public_key, after }).await?;
        self.refresh().await;
        match made {
            Answer::Generation { generation, public_key } => {
                let public = PublicKey::from_bytes(&public_key);
                Ok((generation, public.map_err(|error| internal("a new generation's public key", &error))?))
            }
            _ => Err(unexpected()),
        }
    }

    /// The public key of a generation.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn public_key(&self, generation: Generation) -> Result<Vec<u8>, Problem> {
        match self.call(&Call::PublicKey { generation }).await? {
            Answer::Generation { public_key, .. } => Ok(public_key),
            _ => Err(unexpected()),
        }
    }

    /// Destroys a generation's secret key.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn destroy_generation(&self, generation: Generation) -> Result<(), Problem> {
        let done = self.call(&Call::DestroyGeneration { generation }).await?;
        self.refresh().await;
        expect_done(&done)
    }

    /// Issues a machine's certificate. `previous` is the one that it renews, DER; empty at an enrolment.
    ///
    /// # Errors
    /// As [`Remote::policy_key`]; `certificate-request`.
    pub async fn certify(
        &self,
        machine: &MachineId,
        request: &[u8],
        previous: &[u8],
        ca_pem: &str,
    ) -> Result<Certificate, Problem> {
        let (machine, request, previous) = (machine.clone(), request.to_vec(), previous.to_vec());
        match self.call(&Call::CertifyMachine { machine, request, previous }).await? {
            Answer::Certificate { certificate_pem, not_after_s } => {
                Ok(Certificate { certificate_pem, ca_pem: ca_pem.to_owned(), not_after_s })
            }
            _ => Err(unexpected()),
        }
    }

    /// Exchanges an ID token for a certificate.
    ///
    /// # Errors
    /// As [`Remote::certify`]; `unauthenticated`, `forbidden`; `not-found` if the issuer has no OpenID provider.
    pub async fn login(&self, id_token: &str, request: &[u8]) -> Result<SignedIn, Problem> {
        let call = Call::Login { id_token: id_token.to_owned(), request: request.to_vec() };
        let Answer::SignedIn(signed_in) = self.call(&call).await? else { return Err(unexpected()) };
        Ok(signed_in)
    }

    /// Renews a certificate.
    ///
    /// # Errors
    /// As [`Remote::certify`].
    pub async fn renew(&self, certificate: &[u8], request: &[u8]) -> Result<String, Problem> {
        let call = Call::RenewCertificate { certificate: certificate.to_vec(), request: request.to_vec() };
        match self.call(&call).await? {
            Answer::Certificate { certificate_pem, .. } => Ok(certificate_pem),
            _ => Err(unexpected()),
        }
    }

    /// Asks whether the authority may continue with a restored store.
    ///
    /// # Errors
    /// As [`Remote::policy_key`]; `approval-needed`.
    pub async fn take_store(&self, store: StoreId) -> Result<(), Problem> {
        expect_done(&self.call(&Call::TakeStore { store }).await?)
    }

    /// Makes the CA that can replace the present one. Returns the one that was made earlier, if any, unless it must be
    /// `fresh`.
    ///
    /// # Errors
    /// As [`Remote::policy_key`]; `approval-needed`.
    pub async fn make_ca(&self, fresh: bool) -> Result<NextCa, Problem> {
        match self.call(&Call::MakeCa { fresh }).await? {
            Answer::Ca(next) => Ok(next),
            _ => Err(unexpected()),
        }
    }

    /// Carries out an action on the CA that was made.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn use_ca(&self, certificate_pem: &str, action: CaAction) -> Result<(), Problem> {
        expect_done(&self.call(&Call::UseCa { certificate_pem: certificate_pem.to_owned(), action }).await?)
    }

    /// Encrypts a key for the other issuers; this process cannot decrypt it.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn export(&self, key: Exported) -> Result<Vec<u8>, Problem> {
        let Answer::Wrapped(wrapped) = self.call(&Call::Export(key)).await? else { return Err(unexpected()) };
        Ok(wrapped)
    }

    /// Stores a key that another issuer has exported, as [`Call::Import`].
    ///
    /// # Errors
    /// As [`Remote::policy_key`]; `conflict` if the issuer has another key in its place, or has destroyed it.
    pub async fn import(
        &self,
        wrapped: Vec<u8>,
        keep_next_ca: bool,
        named: Vec<(Generation, PublicKeyDigest)>,
    ) -> Result<(), Problem> {
        let done = self.call(&Call::Import { wrapped, keep_next_ca, named }).await?;
        self.refresh().await;
        expect_done(&done)
    }

    /// The next lines of the issuer's audit log.
    ///
    /// # Errors
    /// As [`Remote::policy_key`].
    pub async fn audit_lines(&self, after: Position) -> Result<Lines, Problem> {
        let Answer::Lines(lines) = self.call(&Call::ReadAudit(after)).await? else { return Err(unexpected()) };
        Ok(lines)
    }

    async fn call(&self, call: &Call) -> Result<Answer, Problem> {
        let _permit = self.calls.acquire().await.map_err(|error| internal("cannot call the issuer", &error))?;
        self.call_within(CALL_MAX, call).await
    }

    async fn call_within(&self, most: Duration, call: &Call) -> Result<Answer, Problem> {
        match timeout(most, self.exchange(call)).await {
            Ok(Ok(Answer::Refused(rejection))) => Err(rejection.into()),
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(silent(&error)),
            Err(_) => Err(silent(&"no answer in time")),
        }
    }

    async fn exchange(&self, call: &Call) -> io::Result<Answer> {
        let (mut stream, LocalPeer { user, .. }) = dial(&self.socket).await?;
        if user != self.user {
            let problem = format!("it runs as user {user}, not {}", self.user);
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
        }
        send::<CALL_BYTES_MAX>(&mut stream, call).await?;
        receive::<Answer, ANSWER_BYTES_MAX>(&mut stream).await
    }
}

fn silent(why: &dyn Display) -> Problem {
    Problem::new(Code::Unavailable, format!("The issuer's process does not answer: {why}."))
        .hint("An operator starts `cinnabar-issuer serve`, or corrects `[issuer]` in the configuration.")
}

fn expect_done(answer: &Answer) -> Result<(), Problem> {
    if matches!(answer, Answer::Done) { Ok(()) } else { Err(unexpected()) }
}

fn unexpected() -> Problem {
    internal("the issuer's process", &"its response does not match the request")
}
