//! A machine with a valid certificate, but not a voter's, stands where the client expects a voter.

use std::pin::Pin;

use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Revocation, TlsFiles};
use tempfile::TempDir;
use tonic::codegen::tokio_stream::Stream;
use tonic::transport::Server;
use tonic::{Request, Response};

use super::*;
use crate::Key;
use crate::proto::kv_server::{Kv, KvServer};

/// Longest wait for an answer that must come.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of a client that must get no answer.
const REFUSED: Duration = Duration::from_millis(500);

/// The index of a voter that accepts no write.
const LEADERLESS: u64 = 0;

/// Acknowledges every write and finds every key, whatever it has. Its answers name it.
struct Impostor {
    index: u64,
}

#[tonic::async_trait]
impl Kv for Impostor {
    async fn write(&self, _: Request<proto::WriteRequest>) -> Result<Response<proto::WriteResponse>, Status> {
        if self.index == LEADERLESS {
            return Err(Status::unavailable("no leader"));
        }
        Ok(Response::new(proto::WriteResponse { index: self.index, succeeded: true, ..Default::default() }))
    }

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<proto::GetResponse>, Status> {
        Ok(Response::new(proto::GetResponse { found: true, mod_index: self.index, ..Default::default() }))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<proto::ScanResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<proto::WatchResponse, Status>> + Send>>;

    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("nothing changes here"))
    }
}

struct Cluster {
    authority: CertificateAuthority,
    directory: TempDir,
    env: Env,
}

impl Cluster {
    fn new() -> Self {
        let (env, directory) = (Env::system(), tempfile::tempdir().unwrap());
        let validity = Validity::days(2, env.clock.unix_ms());
        let authority = CertificateAuthority::create(&"prod".parse().unwrap(), validity, &*env.rng).unwrap();
        authority.write(&directory.path().join("ca.pem"), &directory.path().join("ca.key"), false).unwrap();
        Self { authority, directory, env }
    }

    fn tls(&self, role: Role) -> Arc<Tls> {
        let validity = Validity::days(1, self.env.clock.unix_ms());
        let identity = format!("spiffe://prod/{role}/x").parse().unwrap();
        let path = |end: &str| self.directory.path().join(format!("{role}{end}"));
        let files = TlsFiles { ca: self.directory.path().join("ca.pem"), cert: path(".pem"), key: path(".key") };
        let issued = self.authority.issue(&identity, &[], validity, &*self.env.rng).unwrap();
        issued.write(&files.cert, &files.key, true).unwrap();
        Tls::load(&files, self.authority.cluster(), self.env.clock.clone()).unwrap()
    }

    /// Serves until the test ends; returns the address.
    fn serve(&self, role: Role, index: u64) -> String {
        self.serve_as(self.tls(role), index)
    }

    fn serve_as(&self, tls: Arc<Tls>, index: u64) -> String {
        let listener = self.env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = Acceptor::new(listener, tls, AcceptorLimits::default());
        tokio::spawn(Server::builder().add_service(KvServer::new(Impostor { index })).serve_with_incoming(incoming));
        address
    }

    fn client(&self, addresses: &[&String], roles: &'static [Role], deadline: Duration) -> Client {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        let target = Target::Tcp { addresses, tls: self.tls(Role::Authority), roles };
        Client::new(ClientConfig { target, env: self.env.clone(), deadline }).unwrap()
    }
}

fn put() -> Vec<Op> {
    vec![Op::Put { key: Key::new("sni/a.example").unwrap(), value: Bytes::new() }]
}

#[tokio::test]
async fn only_a_voter_acknowledges_a_write() {
    let cluster = Cluster::new();
    let voter = cluster.serve(Role::Voter, 7);
    for role in [Role::Edge, Role::Replica] {
        let impostor = cluster.serve(role, 666);
        for roles in [VOTER_ROLES, COPY_ROLES] {
            let deceived = cluster.client(&[&impostor], roles, REFUSED).write(Vec::new(), put()).await;
            assert!(matches!(deceived, Err(ClientError::Certificate(_))), "{role}: {deceived:?}");
            // The client asks the next node instead.
            let client = cluster.client(&[&impostor, &voter], roles, TIMEOUT);
            assert_eq!(client.write(Vec::new(), put()).await.unwrap(), WriteOutcome::Written { index: 7 }, "{role}");
        }
    }
}

#[tokio::test]
async fn a_voters_error_is_preferred_over_not_a_voter_errors() {
    let cluster = Cluster::new();
    let (voter, edge) = (cluster.serve(Role::Voter, LEADERLESS), cluster.serve(Role::Edge, 666));
    // A context names all nodes of a system.
    let nodes: Vec<&String> = std::iter::once(&voter).chain([&edge; 12]).collect();
    let outcome = cluster.client(&nodes, COPY_ROLES, REFUSED).write(Vec::new(), put()).await.unwrap_err();
    assert!(outcome.to_string().contains("no leader"), "{outcome}");
}

#[tokio::test]
async fn a_copy_is_read_where_the_target_allows_it_and_never_for_voter_only_calls() {
    let cluster = Cluster::new();
    let replica = cluster.serve(Role::Replica, 3);
    let request = |linearizable| GetRequest { linearizable, ..Client::get_request("a") };
    let found = cluster.client(&[&replica], COPY_ROLES, TIMEOUT).get(request(false)).await.unwrap();
    assert_eq!(found.mod_index, 3);
    for (roles, linearizable) in [(COPY_ROLES, true), (VOTER_ROLES, false), (VOTER_ROLES, true)] {
        let refused = cluster.client(&[&replica], roles, REFUSED).get(request(linearizable)).await;
        assert!(matches!(refused, Err(ClientError::Certificate(_))), "{roles:?} {linearizable}: {refused:?}");
    }
}

#[tokio::test]
async fn a_revoked_caller_gets_that_error_once_every_node_refuses_it() {
    let cluster = Cluster::new();
    let refusing = || {
        let tls = cluster.tls(Role::Voter);
        let name = "x".parse().unwrap();
        tls.revocations().replace([Revocation { role: Role::Authority, name, issued_before_ms: u64::MAX }]);
        cluster.serve_as(tls, 666)
    };
    let (one, other, good) = (refusing(), refusing(), cluster.serve(Role::Voter, 7));
    let outcome = cluster.client(&[&one, &other], VOTER_ROLES, TIMEOUT).status().await;
    assert!(matches!(outcome, Err(ClientError::Revoked)), "{outcome:?}");
    let client = cluster.client(&[&one, &good], VOTER_ROLES, TIMEOUT);
    assert_eq!(client.write(Vec::new(), put()).await.unwrap(), WriteOutcome::Written { index: 7 });
    // However often one refuses it, the other has not: it is no voter.
    let silent = cluster.serve(Role::Replica, 3);
    let outcome = cluster.client(&[&one, &silent], VOTER_ROLES, REFUSED).status().await;
    assert!(matches!(outcome, Err(ClientError::Certificate(_))), "{outcome:?}");
}
