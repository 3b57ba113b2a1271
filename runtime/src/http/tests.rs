//! The client against a TLS server and a CONNECT proxy on loopback.

use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::env::SystemNet;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(60), response_bytes_max: 16 };
const HELLO: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
/// `user:s3cret`, as a proxy gets it.
const CREDENTIALS: &str = "dXNlcjpzM2NyZXQ=";

/// A server's address, and the heads of its requests.
struct Server {
    address: SocketAddr,
    heads: mpsc::UnboundedReceiver<String>,
}

async fn read_head(socket: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap().into());
    }
    head
}

/// Sends `response` to every request; then connects the client with `upstream`, or waits until it closes.
fn serve(response: &'static str, tls: Option<TlsAcceptor>, upstream: Option<SocketAddr>) -> Server {
    let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let (address, (sender, heads)) = (listener.local_addr().unwrap(), mpsc::unbounded_channel());
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            if let Some(tls) = &tls {
                let Ok(stream) = tls.accept(socket).await else { continue };
                let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
                assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
                socket = Box::new(stream);
            }
            let _ = sender.send(read_head(&mut socket).await);
            socket.write_all(response.as_bytes()).await.unwrap();
            socket.flush().await.unwrap();
            if let Some(upstream) = upstream {
                let mut upstream = SystemNet.dial(&upstream.to_string()).await.unwrap();
                let _ = copy_bidirectional(&mut socket, &mut upstream).await;
            }
            let _ = socket.read_u8().await;
        }
    });
    Server { address, heads }
}

/// A server for `keys.example`, and the file with its certificate.
fn serve_tls() -> (Server, tempfile::NamedTempFile) {
    let made = rcgen::generate_simple_self_signed(["keys.example".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca, made.cert.pem()).unwrap();
    (serve(HELLO, Some(Arc::new(config).into()), None), ca)
}

/// A client with this value of `HTTPS_PROXY`, whatever the environment has.
fn through(proxy: &str, url: &str, ca: &Path) -> Client {
    let client = Client::https(url, Some(ca), rustls::DEFAULT_VERSIONS, LIMITS, Arc::new(SystemNet)).unwrap();
    Client { proxy: proxy_for(url.parse().unwrap(), proxy, ""), ..client }
}

fn get(uri: &str) -> Request<Body> {
    Request::get(uri).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn https_goes_through_a_tunnel_and_is_still_verified() {
    let (mut server, ca) = serve_tls();
    let mut proxy = serve("HTTP/1.1 200 Connection established\r\n\r\n", None, Some(server.address));
    let variable = format!("http://user:s3cret@{}", proxy.address);
    let client = through(&variable, "https://keys.example", ca.path());
    assert_eq!(client.fetch(get("https://other.example/a?b")).await.unwrap().body(), "hello");
    let (connect, request) = (proxy.heads.recv().await.unwrap(), server.heads.recv().await.unwrap());
    assert!(connect.starts_with("CONNECT keys.example:443 HTTP/1.1\r\n") && connect.contains(CREDENTIALS), "{connect}");
    assert_eq!(request, "GET /a?b HTTP/1.1\r\nhost: keys.example\r\n\r\n");
    let error = through(&variable, "https://other.example", ca.path()).fetch(get("/")).await.unwrap_err();
    assert!(matches!(error, HttpError::Connect(_)) && error.to_string().contains("certificate"), "{error}");
}

#[tokio::test]
async fn a_rejection_names_the_proxy_without_its_credentials() {
    let (_server, ca) = serve_tls();
    for (scheme, response, expected) in [
        ("http", "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n", "authorization required"),
        ("http", "HTTP/1.1 403 Forbidden\r\n\r\n", "CONNECT failed"),
        ("socks5", "", "only http://"),
    ] {
        let proxy = serve(response, None, None).address;
        let client = through(&format!("{scheme}://user:s3cret@{proxy}"), "https://keys.example", ca.path());
        let error = client.fetch(get("/")).await.unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(text.starts_with(&format!("proxy {proxy} (HTTPS_PROXY): ")) && text.contains(expected), "{text}");
        assert!(!text.contains("s3cret") && !text.contains(CREDENTIALS), "{text}");
    }
}

#[test]
fn loopback_and_the_hosts_of_no_proxy_are_dialed_directly() {
    let is_proxied = |url: &str, exceptions| proxy_for(url.parse().unwrap(), "proxy:3128", exceptions).is_some();
    for url in ["https://127.0.0.1:1", "https://[::1]", "https://localhost", "https://a.corp", "https://10.1.2.3"] {
        assert!(!is_proxied(url, "corp, 10.0.0.0/8"), "{url}");
    }
    for url in ["https://keys.example", "https://192.0.2.1"] {
        assert!(is_proxied(url, "corp, 10.0.0.0/8") && !is_proxied(url, "*"), "{url}");
    }
    assert!(proxy_for("https://keys.example".parse().unwrap(), "", "").is_none());
}

#[tokio::test]
async fn size_and_time_of_a_response_are_bounded() {
    let client = |response, limits| Client::plain(serve(response, None, None).address, limits, Arc::new(SystemNet));
    let small = client(HELLO, Limits { response_bytes_max: 4, ..LIMITS });
    assert!(matches!(small.fetch(get("/")).await, Err(HttpError::Protocol(_))));
    let unfinished = "HTTP/1.1 503 Busy\r\ncontent-length: 5\r\n\r\nhe";
    let short_timeouts = client(unfinished, Limits { timeout: Duration::from_millis(50), ..LIMITS });
    assert!(matches!(short_timeouts.fetch(get("/")).await, Err(HttpError::Timeout)));
    let delivered = client(unfinished, LIMITS).deliver(get("/")).await;
    assert!(matches!(delivered, Err(HttpError::Status(StatusCode::SERVICE_UNAVAILABLE))));
}
