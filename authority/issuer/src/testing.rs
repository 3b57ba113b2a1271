//! An issuer inside a test's process, behind the real socket and protocol.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::seal::{OperatorSecretKey, Recipient};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::Mode;
use cinnabar_key_storage::calls::Access;
use cinnabar_key_storage::directory::{KeyDirectory, UNSEAL_MAX};
use cinnabar_key_storage::remote::{IssuerSocket, Remote};
use cinnabar_runtime::{ClusterId, Env, local};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

use crate::audit::Audit;
use crate::config::IssuerLimits;
use crate::control::Context;
use crate::digest::sha256;
use crate::key_storage::{CaSource, KeyStorage, KeyStorageError, NewKeyStorage, NewSystem, Opener};
use crate::server::Server;

/// A running issuer that needs no approvals. It accepts no connection after it is dropped.
pub struct TestIssuer {
    /// Its keys. After a change, refresh [`TestIssuer::remote`].
    pub key_storage: Arc<KeyStorage>,
    /// Its directory, opened a second time.
    pub directory: Arc<KeyDirectory>,
    /// A client that knows its state.
    pub remote: Arc<Remote>,
    _accepting: AbortOnDropHandle<()>,
    _socket_and_log: TempDir,
}

impl TestIssuer {
    /// Starts an issuer over its directory of keys. Only the CA's key is open.
    pub async fn start(path: &Path, operator: &OperatorSecretKey, env: &Env) -> Self {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let key_storage = Arc::new(KeyStorage::open(path, env.clock.clone()).expect("the directory has keys"));
        let ca = Arc::new(key_storage.ca(Opener::Operator(operator)).expect("the operator opens the CA"));
        let audit = Audit::open(&temporary.path().join("audit"), key_storage.cluster(), env.clock.clone());
        let audit = Arc::new(audit.expect("the log is new"));
        let context = Context { key_storage: key_storage.clone(), audit, approvals: Arc::default(), env: env.clone() };
        let socket = temporary.path().join("issuer.sock");
        let listener = local::bind(&socket, None).expect("the socket is new");
        let server = Server::new(context, ca, vec![rustix::process::geteuid().as_raw()], &IssuerLimits::default());
        let accepting = AbortOnDropHandle::new(tokio::spawn(Arc::new(server).serve(listener)));
        let remote = Arc::new(Remote::new(&IssuerSocket { socket, user: None }));
        remote.refresh().await;
        let directory = Arc::new(KeyDirectory::open(path).expect("it was opened before"));
        Self { key_storage, directory, remote, _accepting: accepting, _socket_and_log: temporary }
    }

    /// Unseals the system secret keys for the rest of the test.
    pub async fn unseal(&self, operator: &OperatorSecretKey) {
        self.key_storage.unseal(Opener::Operator(operator), UNSEAL_MAX).expect("the operator opens the keys");
        self.remote.refresh().await;
    }

    /// Removes the system secret keys from memory.
    pub async fn reseal(&self) {
        self.key_storage.reseal();
        self.remote.refresh().await;
    }
}

impl KeyStorage {
    /// Opens the system secret keys of every generation whose file opens.
    ///
    /// # Errors
    /// As [`KeyStorage::unseal_of`].
    pub fn unseal(&self, opener: Opener<'_>, time: Duration) -> Result<(), KeyStorageError> {
        self.unseal_of(None, opener, time)
    }

    /// Is the secret key of this generation open, and does it belong to this public key?
    pub fn opens(&self, generation: Generation, public_key: &[u8]) -> bool {
        self.state().access(generation, &sha256(public_key)) == Access::Open
    }
}

/// Creates a system in `dir/issuer` and `dir/serve`, all of whose keys one operator opens.
pub fn new_system(
    dir: &Path,
    cluster: &ClusterId,
    ca_source: CaSource<'_>,
    operator: &OperatorSecretKey,
    env: &Env,
) -> NewKeyStorage {
    let to = [Recipient::Operator(operator.public_key())];
    let new = NewSystem { cluster, mode: Mode::Production, ca_source, ca: &to, records: &to, system: &to };
    KeyStorage::init(dir, &new, &*env.rng, env.clock.clone()).expect("the directory is new")
}
