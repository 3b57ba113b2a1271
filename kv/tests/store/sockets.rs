//! The local sockets of a whole replica with default settings, in a child process: who can open them, and what idle
//! connections cost other readers.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use cinnabar_kv::config::ReplicaConfig;
use cinnabar_kv::process::EmbeddedReplica;
use cinnabar_kv_api::proto::StatusRequest;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_runtime::{Role, config};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::fixture::{CLUSTER, Pki, TestNode, soon};
use crate::{child, outsider};

/// More connections than a socket admits.
const IDLE: usize = 1100;

/// Runs `body` in a child process, with the directory of the sockets of a replica.
fn with_replica(test: &str, body: impl AsyncFnOnce(&Path)) {
    let Some(dir) = child::argument() else {
        return child::run(&format!("sockets::{test}"), tempfile::tempdir().unwrap().path());
    };
    let pki = Pki::new();
    let tls = pki.place(Role::Replica, "r1");
    let text = |path: &Path| path.display().to_string();
    let keys = [
        ("cluster", CLUSTER.to_owned()),
        ("listen", "127.0.0.1:0".to_owned()),
        ("upstreams", "127.0.0.1:1".to_owned()),
        ("data_dir", text(&dir.join("data"))),
        ("socket", text(&dir.join("kv.sock"))),
        ("resp_socket", text(&dir.join("redis.sock"))),
        ("tls.ca", text(&tls.ca)),
        ("tls.cert", text(&tls.cert)),
        ("tls.key", text(&tls.key)),
    ];
    let keys = keys.map(|(key, value)| (key.to_owned(), value));
    let conf: ReplicaConfig = config::load_with(None, config::ENV_PREFIX, [], &keys).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let replica = EmbeddedReplica::start(pki.env.clone(), &conf, "test", None, |_| {}).await.unwrap();
        tokio::select! {
            _ = replica.run() => panic!("the replica exited"),
            () = soon("the end of the test", body(&dir)) => {}
        }
    });
}

async fn idle_connections(path: &Path) -> Vec<UnixStream> {
    let mut idle = Vec::new();
    while idle.len() < IDLE {
        // An error means that the backlog is full.
        idle.extend(UnixStream::connect(path).await);
        tokio::task::yield_now().await;
    }
    idle
}

#[test]
fn other_users_may_open_the_sockets_whatever_the_umask() {
    with_replica("other_users_may_open_the_sockets_whatever_the_umask", async |dir| {
        for name in ["kv.sock", "redis.sock"] {
            assert_eq!(std::fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777, 0o666, "{name}");
        }
    });
}

#[test]
fn idle_connections_lock_out_no_grpc_reader() {
    with_replica("idle_connections_lock_out_no_grpc_reader", async |dir| {
        let socket = dir.join("kv.sock");
        let _idle = idle_connections(&socket).await;
        KvClient::new(outsider::local(&socket)).status(StatusRequest::default()).await.unwrap();
    });
}

#[test]
fn idle_connections_lock_out_no_redis_reader() {
    with_replica("idle_connections_lock_out_no_redis_reader", async |dir| {
        let socket = dir.join("redis.sock");
        let _idle = idle_connections(&socket).await;
        let mut reader = UnixStream::connect(&socket).await.unwrap();
        reader.write_all(b"PING\r\n").await.unwrap();
        let mut answer = [0; 7];
        reader.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer.escape_ascii().to_string(), "+PONG\\r\\n");
    });
}

/// Python's grpcio, like all clients on gRPC's C core, sends the percent-encoded path of the socket as `:authority`.
#[tokio::test]
async fn a_call_with_the_socket_path_as_authority_is_answered() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, stream][..], payload].concat()
    };
    let pki = Pki::new();
    let node = TestNode::start(&pki, Role::Voter, "v1");
    let headers = b"\x40\x05:path\x19/cinnabar.kv.v1.Kv/Status\x40\x0a:authority\x0drun%2Fkv.sock\x83\x86\
                    \x40\x0ccontent-type\x10application/grpc\x40\x02te\x08trailers";
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let call = [preface, frame(4, 0, 0, &[]), frame(HEADERS, 4, 1, headers), frame(0, 1, 1, &[0; 5])];
    let mut stream = UnixStream::connect(&node.socket).await.unwrap();
    stream.write_all(&call.concat()).await.unwrap();
    loop {
        let mut head = [0; 9];
        soon("a frame", stream.read_exact(&mut head)).await.unwrap();
        assert_ne!(head[3], RST_STREAM);
        if head[3] == HEADERS {
            return;
        }
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        stream.read_exact(&mut payload).await.unwrap();
    }
}
