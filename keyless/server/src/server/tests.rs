//! The key server over real TLS, with keys in a directory.

use std::net::SocketAddr;

use cinnabar_edge_api::{Input, Scheme};
use cinnabar_keyless::{Client, Header, Message, Operation, Ski, opcode, verifies};
use cinnabar_runtime::Env;
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

/// The name of the key server.
const NAME: &str = "keys.shop.example";

/// A self-signed certificate with its key.
struct Credential {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl Credential {
    fn new(names: &[&str]) -> Self {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Self { certificate: CertificateParams::new(names).unwrap().self_signed(&key).unwrap(), key }
    }
}

/// A customer's files: the key server's own certificate, the client that it trusts, and keys.
struct Home {
    directory: tempfile::TempDir,
    server: Credential,
    client: Credential,
}

impl Home {
    fn new(keys: &[&KeyPair]) -> Self {
        let (server, client) = (Credential::new(&[NAME, "127.0.0.1"]), Credential::new(&["edge.example"]));
        let home = Self { directory: tempfile::tempdir().unwrap(), server, client };
        keys.iter().enumerate().for_each(|(n, key)| drop(home.write(&format!("{n}.key"), &key.serialize_pem())));
        home
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        file::write_synced(&path, text.as_bytes(), file::PRIVATE, true).unwrap();
        path
    }

    fn tls(&self) -> ServerConfig {
        let paths = TlsPaths {
            certificate: self.write("server.pem", &self.server.certificate.pem()),
            key: self.write("server-key.pem", &self.server.key.serialize_pem()),
            client_ca: self.write("client.pem", &self.client.certificate.pem()),
        };
        paths.load().unwrap()
    }

    /// Starts a key server, which ends with the test.
    fn start(&self) -> SocketAddr {
        let (listener, address) = listen();
        tokio::spawn(serve(listener, self.tls(), Keys::of_directory(self.directory.path()).unwrap(), Shutdown::new()));
        address
    }

    async fn connect(
        &self,
        address: SocketAddr,
        version: &'static SupportedProtocolVersion,
        client: Option<&Credential>,
    ) -> std::io::Result<TlsStream<BoxIo>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.server.certificate.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let config = match client {
            None => builder.with_no_client_auth(),
            Some(Credential { certificate, key }) => {
                let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
                builder.with_client_auth_cert(vec![certificate.der().clone()], key).unwrap()
            }
        };
        let socket = Env::system().net.dial(&address.to_string()).await?;
        TlsConnector::from(Arc::new(config)).connect(NAME.try_into().unwrap(), socket).await
    }
}

fn listen() -> (BoxListener, SocketAddr) {
    let listener = Env::system().net.listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn client(stream: TlsStream<BoxIo>) -> Client {
    let (client, connection) = Client::new(stream, 8);
    tokio::spawn(connection);
    client
}

#[tokio::test]
async fn the_key_exchange_is_post_quantum() {
    let home = Home::new(&[&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()]);
    let stream = home.connect(home.start(), &TLS13, Some(&home.client)).await.unwrap();
    assert_eq!(stream.get_ref().1.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn every_scheme_is_signed_over_tls_12_and_13() {
    let kinds = [&rcgen::PKCS_RSA_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384];
    let [rsa, p256, p384] = kinds.map(|kind| KeyPair::generate_for(kind).unwrap());
    let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let home = Home::new(&[&rsa, &p256, &p384, &ed25519]);
    let address = home.start();
    for version in [&TLS12, &TLS13] {
        let client = client(home.connect(address, version, Some(&home.client)).await.unwrap());
        // TLS 1.2 permits any hash on any curve.
        for (scheme, curve) in Scheme::ALL.into_iter().flat_map(|scheme| [(scheme, &p256), (scheme, &p384)]) {
            let key = match scheme {
                _ if scheme.is_ecdsa() => curve,
                Scheme::Ed25519 => &ed25519,
                _ => &rsa,
            };
            let [operation, other] = ["this", "that"].map(|text| Operation::new(scheme, &Input::Message(text.into())));
            let signature = client.sign(Ski::of_public_key(key.der_bytes()).into(), &operation).await.unwrap();
            assert!(verifies(key.der_bytes(), scheme, operation.payload(), &signature), "{scheme}");
            assert!(!verifies(key.der_bytes(), scheme, other.payload(), &signature), "{scheme}");
            assert_eq!(client.sign(Ski([1; 20]).into(), &operation).await, Err(ErrorCode::KeyNotFound.into()));
        }
    }
}

#[tokio::test]
async fn untrusted_callers_get_nothing_and_clients_no_decryption() {
    let rsa = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let home = Home::new(&[&rsa]);
    let address = home.start();
    let untrusted = Credential::new(&["edge.example"]);
    for version in [&TLS12, &TLS13] {
        for credential in [None, Some(&untrusted)] {
            if let Ok(stream) = home.connect(address, version, credential).await {
                assert!(client(stream).ping().await.is_err());
            }
        }
    }
    // Silent sockets above the limit of their source do not keep a client out.
    let mut silent = Vec::new();
    for _ in 0..2 * HANDSHAKES_PER_SOURCE_MAX {
        silent.push(Env::system().net.dial(&address.to_string()).await.unwrap());
    }
    let mut stream = home.connect(address, &TLS13, Some(&home.client)).await.unwrap();
    // Decryption, raw RSA, and signatures with MD5 and SHA-1.
    for (refused, bytes) in [(0x01, 256), (0x08, 256), (0x02, 36), (0x03, 20)] {
        let selector = Ski::of_public_key(rsa.der_bytes()).into();
        let request = Message { selector, ..Message::new(1, refused, vec![1; bytes].into()) };
        stream.write_all(&request.encode().unwrap()).await.unwrap();
        let header = Header::read(&mut stream).await.unwrap();
        let reply = Message::decode(header, header.read_body(&mut stream).await.unwrap()).unwrap();
        assert_eq!((reply.opcode, &reply.payload[..]), (opcode::ERROR, &[ErrorCode::BadOpcode as u8][..]));
    }
}

#[test]
fn a_directory_with_an_unusable_key_is_refused_and_the_file_named() {
    let home = Home::new(&[]);
    let problem = || Keys::of_directory(home.directory.path()).unwrap_err().message;
    assert!(problem().ends_with("has no file *.key"));
    home.write("shop.key", &home.server.certificate.pem());
    assert!(problem().contains("shop.key: ") && problem().ends_with("without a passphrase"), "{}", problem());
}
