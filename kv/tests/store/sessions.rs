//! A write that arrives late, as through a leader that was cut off, while newer ones of its client are answered; and a
//! write with another client's id.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cinnabar_kv::local::{Local, LocalOptions};
use cinnabar_kv::log::{LogEntry, LogPoint};
use cinnabar_kv::state::Outcome;
use cinnabar_kv_api::limits::SESSION_ANSWERS_MAX;
use cinnabar_kv_api::proto::kv_server::{Kv, KvServer};
use cinnabar_kv_api::proto::{self, WatchResponse, WriteRequest, WriteResponse};
use cinnabar_kv_api::{Client, ClientConfig, ClientId, Command, StoreId, Target, Write};
use cinnabar_runtime::{Env, Role};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::fixture::{Pki, TIMEOUT, put, soon, until, voter, write};
use crate::hostile::Answers;

/// Key of the delayed write.
const LATE: &[u8] = b"late";

/// A real state behind a server that delays one write.
struct DelayingServer {
    local: Arc<Local>,
    last: Mutex<LogPoint>,
    applied: AtomicUsize,
    arrived: Semaphore,
    released: Semaphore,
}

impl DelayingServer {
    fn apply(&self, command: &Command) -> Outcome {
        let mut last = self.last.lock();
        let (index, payload) = (last.index + 1, command.to_payload());
        *last = LogPoint { index, term: 1, head: last.head.next(index, 1, &payload) };
        self.local.apply(&[LogEntry { point: *last, payload }]).unwrap().remove(0)
    }
}

struct Server(Arc<DelayingServer>);

#[tonic::async_trait]
impl Kv for Server {
    type WatchStream = Answers<WatchResponse>;

    async fn write(&self, request: Request<WriteRequest>) -> Result<Response<WriteResponse>, Status> {
        let write = Write::try_from(request.into_inner()).unwrap();
        if write.ops[0].key().as_bytes() == LATE {
            self.0.arrived.add_permits(1);
            self.0.released.acquire().await.unwrap().forget();
        }
        match self.0.apply(&Command::Write(write)) {
            Outcome::Written { index } => {
                self.0.applied.fetch_add(1, Ordering::Relaxed);
                Ok(Response::new(WriteResponse { index, succeeded: true, ..WriteResponse::default() }))
            }
            outcome => Err(Status::already_exists(format!("{outcome:?}"))),
        }
    }

    async fn get(&self, _: Request<proto::GetRequest>) -> Result<Response<proto::GetResponse>, Status> {
        Err(Status::unimplemented("writes only"))
    }

    async fn scan(&self, _: Request<proto::ScanRequest>) -> Result<Response<proto::ScanResponse>, Status> {
        Err(Status::unimplemented("writes only"))
    }

    async fn watch(&self, _: Request<proto::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("writes only"))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Err(Status::unimplemented("writes only"))
    }
}

#[tokio::test]
async fn a_late_write_is_applied_however_many_newer_ones_its_client_has() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kv.sock");
    let held_up = Arc::new(DelayingServer {
        local: Local::open(LocalOptions::default()).unwrap(),
        last: Mutex::default(),
        applied: AtomicUsize::new(0),
        arrived: Semaphore::new(0),
        released: Semaphore::new(0),
    });
    held_up.apply(&Command::Genesis { cluster: "prod".parse().unwrap(), store_id: StoreId([7; 16]) });
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let service = KvServer::new(Server(held_up.clone()));
    tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
    let config = ClientConfig { target: Target::Unix(socket), env: Env::system(), deadline: TIMEOUT };
    let client = Client::new(config).unwrap();

    let late = tokio::spawn({
        let client = client.clone();
        async move { client.write(Vec::new(), vec![put("late", "1")]).await }
    });
    soon("the late write's arrival", held_up.arrived.acquire()).await.unwrap().forget();
    let mut newer = JoinSet::new();
    for n in 0..SESSION_ANSWERS_MAX + 50 {
        let client = client.clone();
        newer.spawn(async move { write(&client, &format!("newer/{n}"), "1").await });
    }
    until("newer ones are answered", || held_up.applied.load(Ordering::Relaxed) >= SESSION_ANSWERS_MAX - 1).await;
    // Time in which one write too many could arrive.
    tokio::time::sleep(Duration::from_millis(200)).await;
    held_up.released.add_permits(1);
    soon("the late write's answer", late).await.unwrap().unwrap();
    soon("the newer ones", newer.join_all()).await;
    assert_eq!(held_up.applied.load(Ordering::Relaxed), SESSION_ANSWERS_MAX + 51);
}

#[tokio::test]
async fn nobody_uses_up_the_sequences_of_anothers_client() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let (mut authority, mut operator) = (pki.kv(Role::Authority, &node.address), pki.kv(Role::Operator, &node.address));
    // Both use the same client id.
    let request = |sequence, key| {
        let (client, answered_below) = (ClientId([7; 16]), sequence);
        WriteRequest::from(Write { client, sequence, answered_below, conditions: Vec::new(), ops: vec![put(key, "1")] })
    };
    authority.write(request(1, "zone/a")).await.unwrap();
    operator.write(request(2, "operator/a")).await.unwrap();
    operator.write(request(9, "operator/b")).await.unwrap();
    for (sequence, key) in [(2, "zone/b"), (3, "zone/c")] {
        let answer = authority.write(request(sequence, key)).await.unwrap().into_inner();
        let record = node.local().get(key.as_bytes()).unwrap().record;
        assert_eq!(record.map(|record| record.mod_index), Some(answer.index), "{key} was answered and never written");
    }
    // A retry is still not a second write.
    let last = node.point();
    let again = authority.write(request(3, "zone/c")).await.unwrap().into_inner();
    assert_eq!((again.index, node.point().state_hash), (last.applied.index, last.state_hash));
}
