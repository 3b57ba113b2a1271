//! The webhook with a TLS listener: the messages that arrive, the receivers that it trusts, and the limited cost of a
//! bad receiver.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cinnabar_runtime::config::DurationMs;
use cinnabar_runtime::env::{Net, SystemNet};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use super::*;

struct Receiver {
    address: SocketAddr,
    /// Complete requests that arrived, as text.
    came: mpsc::UnboundedReceiver<String>,
    /// Number of accepted connections.
    accepted: Arc<AtomicUsize>,
    directory: tempfile::TempDir,
}

impl Receiver {
    /// Answers requests with these statuses, in order; the last one is repeated.
    fn start(statuses: &'static [u16]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        std::fs::write(directory.path().join("ca.pem"), made.cert.pem()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let config = config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap();
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let (address, accepted) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
        let (record_action, came) = mpsc::unbounded_channel();
        let (tls, count) = (TlsAcceptor::from(Arc::new(config)), accepted.clone());
        tokio::spawn(async move {
            let mut answers = statuses.iter().chain(std::iter::repeat(statuses.last().unwrap()));
            loop {
                let (tcp, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                // The client does not trust our certificate.
                let Ok(mut stream) = tls.accept(tcp).await else { continue };
                let mut request = Vec::new();
                while !is_whole(&request) {
                    if stream.read_buf(&mut request).await.unwrap() == 0 {
                        break;
                    }
                }
                record_action.send(String::from_utf8(request).unwrap()).unwrap();
                let answer = format!("HTTP/1.1 {} X\r\ncontent-length: 0\r\n\r\n", answers.next().unwrap());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        Self { address, came, accepted, directory }
    }

    fn file(&self, name: &str, text: &str, mode: u32) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    fn conf(&self) -> WebhookConfig {
        WebhookConfig {
            url: format!("https://localhost:{}/hooks/cinnabar?to=oncall", self.address.port()),
            header_file: Some(self.file("header", "Authorization: Bearer s3cret\n", 0o600)),
            ca: Some(self.directory.path().join("ca.pem")),
            attempts: 2,
            interval: DurationMs(1_000),
        }
    }
}

fn is_whole(request: &[u8]) -> bool {
    let text = String::from_utf8_lossy(request);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    length.is_some_and(|length: usize| body.len() >= length)
}

fn load(conf: WebhookConfig) -> Result<Webhook, String> {
    Webhook::load(conf, "acme".parse().unwrap(), Env::system())
}

fn notice(holders: usize) -> Notice {
    let (policy, canonical) = ("ab".repeat(32), "region: EU".to_owned());
    Notice { policies: vec![NoticedPolicy { policy, canonical, holders, least: 3 }], machines: Vec::new() }
}

#[tokio::test]
async fn a_change_arrives_once_with_the_secret_and_is_repeated_when_it_is_refused() {
    let mut receiver = Receiver::start(&[500, 204]);
    let (notices, seen) = watch::channel(Notice::default());
    let webhook = load(receiver.conf()).unwrap();
    tokio::spawn(async move { webhook.run(seen).await });
    notices.send(notice(1)).unwrap();
    for _ in 0..2 {
        let request = receiver.came.recv().await.unwrap();
        assert!(request.starts_with("POST /hooks/cinnabar?to=oncall HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("\r\nauthorization: Bearer s3cret\r\n"), "{request}");
        let (_, body) = request.split_once("\r\n\r\n").unwrap();
        let body: Value = serde_json::from_str(body).unwrap();
        assert_eq!(
            (&body["cluster"], &body["text"]),
            (&"acme".into(), &"Policy `region: EU` is available in 1 data center; minimum is 3.".into())
        );
        assert_eq!(body["policies"][0]["holders"], 1);
    }
    notices.send(Notice::default()).unwrap();
    let last = receiver.came.recv().await.unwrap();
    assert!(last.contains("Every policy in use has its holders."), "{last}");
    assert_eq!(receiver.accepted.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_receiver_with_the_wrong_identity_gets_nothing() {
    let (mut impostor, meant) = (Receiver::start(&[204]), Receiver::start(&[204]));
    let conf = WebhookConfig { ca: meant.conf().ca, ..impostor.conf() };
    let refused = load(conf).unwrap().send(&notice(1)).await.unwrap_err();
    assert!(refused.contains("certificate"), "{refused}");
    // A trusted certificate for another name is refused, too.
    let other = format!("https://127.0.0.1:{}/", impostor.address.port());
    load(WebhookConfig { url: other, ..impostor.conf() }).unwrap().send(&notice(1)).await.unwrap_err();
    assert!(impostor.came.try_recv().is_err());
    assert_eq!(impostor.accepted.load(Ordering::Relaxed), 2);
}

/// A network whose connections open and never get an answer.
struct Deaf(Arc<AtomicUsize>);

impl Net for Deaf {
    fn dial<'a>(&'a self, _: &'a str) -> futures::future::BoxFuture<'a, std::io::Result<cinnabar_runtime::env::BoxIo>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        // Stays open until the test ends.
        std::mem::forget(theirs);
        Box::pin(async move { Ok(Box::new(ours) as cinnabar_runtime::env::BoxIo) })
    }

    fn listen(&self, address: SocketAddr) -> std::io::Result<cinnabar_runtime::env::BoxListener> {
        SystemNet.listen(address)
    }
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_receiver_costs_bounded_attempts_and_holds_nobody_up() {
    let receiver = Receiver::start(&[204]);
    let dialed = Arc::new(AtomicUsize::new(0));
    let env = Env { net: Arc::new(Deaf(dialed.clone())), ..Env::system() };
    let conf = WebhookConfig { header_file: None, ..receiver.conf() };
    let (notices, seen) = watch::channel(Notice::default());
    let webhook = Webhook::load(conf, "acme".parse().unwrap(), env).unwrap();
    let running = tokio::spawn(async move { webhook.run(seen).await });
    for holders in 0..1_000 {
        // Returns at once: nothing is queued.
        notices.send(notice(holders)).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    assert_eq!(dialed.load(Ordering::Relaxed), 2, "two attempts at the newest notice, and it is given up");
    notices.send(notice(7)).unwrap();
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    assert_eq!(dialed.load(Ordering::Relaxed), 4);
    drop(notices);
    running.await.unwrap();
}

#[tokio::test]
async fn invalid_configuration_is_refused_before_anything_starts() {
    let receiver = Receiver::start(&[204]);
    let conf = || receiver.conf();
    let file = |name: &str, text: &str, mode| Some(receiver.file(name, text, mode));
    for (wrong, problem) in [
        (WebhookConfig { url: "http://localhost/".to_owned(), ..conf() }, "webhook.url"),
        (WebhookConfig { url: "localhost".to_owned(), ..conf() }, "webhook.url"),
        (WebhookConfig { attempts: 0, ..conf() }, "webhook.attempts"),
        (WebhookConfig { interval: DurationMs(1), ..conf() }, "webhook.interval"),
        (WebhookConfig { ca: Some("/nowhere".into()), ..conf() }, "webhook.ca"),
        (WebhookConfig { ca: file("none.pem", "no certificate", 0o644), ..conf() }, "webhook.ca"),
        (WebhookConfig { header_file: file("open", "a: b", 0o644), ..conf() }, "others can read it"),
        (WebhookConfig { header_file: file("bare", "s3cret", 0o600), ..conf() }, "webhook.header_file"),
        (WebhookConfig { header_file: file("two", "a: b\nc: d", 0o600), ..conf() }, "webhook.header_file"),
    ] {
        let refused = load(wrong).err().unwrap_or_else(|| panic!("{problem} was taken"));
        assert!(refused.contains(problem) && !refused.contains("s3cret"), "{refused}");
    }
}

#[test]
fn a_message_has_its_bound_however_much_is_wrong() {
    let policy = |n: usize| {
        let (policy, canonical) = (format!("{n:064x}"), format!("country: DE or {}", "x".repeat(4_000)));
        NoticedPolicy { policy, canonical, holders: 0, least: 3 }
    };
    let notice = Notice { policies: (0..100).map(policy).collect(), machines: Vec::new() };
    let body = notice.body(&"acme".parse().unwrap(), 1_800_000_000_000);
    assert!(body.len() <= WEBHOOK_BYTES_MAX);
    let body: Value = serde_json::from_slice(&body).unwrap();
    let named = body["policies"].as_array().unwrap().len();
    assert!(named > 0 && body["text"].as_str().unwrap().contains(&format!("{} more policies", 100 - named)));
}
