//! A customer keeps its key on `cinnabar-keyserver`: in a directory, or on a PKCS #11 token.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use cinnabar_edge_api::{Input, Scheme};
use cinnabar_keyless::{Client, Operation, Ski, verifies};
use cinnabar_runtime::{Env, file};
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::{Directory, free_address};
use cinnabar_harness::process::{Child, Program, built, installed, run, skipped};

const NAME: &str = "home.shop.example";
const SOFTHSM: &str = "/usr/lib/softhsm/libsofthsm2.so";

/// The customer's directory, with the certificates of its key server and of that server's client.
struct Home(Directory);

impl Home {
    fn new() -> Self {
        let home = Self(Directory::new());
        for (file, name) in [("server", "127.0.0.1"), ("client", "edge.example")] {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let certificate = CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
            home.write(&format!("{file}.pem"), &certificate.pem());
            home.write(&format!("{file}.key"), &key.serialize_pem());
        }
        fs::create_dir(home.path("keys")).unwrap();
        home
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> String {
        file::write_synced(&self.0.join(name), text.as_bytes(), file::PRIVATE, true).unwrap();
        self.path(name)
    }

    /// Starts a key server; `keys` are the options that name its keys.
    fn start(&self, address: SocketAddr, keys: &[&str]) -> Child {
        let [certificate, key, client] = ["server.pem", "server.key", "client.pem"].map(|name| self.path(name));
        let tls = ["--certificate", &certificate, "--key-file", &key, "--client-ca", &client];
        let (listen, name) = (address.to_string(), format!("keyserver-{}", address.port()));
        let args = [&["--listen", &listen], &tls[..], keys].concat();
        let mut program = Program::built("cinnabar-keyserver", &name, args, self.0.path());
        program.env.push(("SOFTHSM2_CONF".to_owned(), self.path("softhsm.conf")));
        let mut child = program.start();
        child.await_line("listening", READY_MAX);
        child
    }

    async fn client(&self, address: SocketAddr) -> Client {
        let certificate = |name: &str| CertificateDer::from_pem_file(self.path(name)).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate("server.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(self.path("client.key")).unwrap();
        let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = builder.with_client_auth_cert(vec![certificate("client.pem")], key).unwrap();
        let socket = Env::system().net.dial(&address.to_string()).await.unwrap();
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(address.ip().into(), socket).await;
        let (client, connection) = Client::new(stream.unwrap(), 8);
        tokio::spawn(connection);
        client
    }
}

#[test]
fn visitors_are_served_while_one_address_of_the_key_server_answers() {
    let (fixture, home) = (EdgeFixture::running(124, &["fra", "cdg"]), Home::new());
    let (certificate, key) = fixture.certificate("home", &[NAME], false);
    home.write("keys/home.key", &fs::read_to_string(key).unwrap());
    let addresses = [free_address(), free_address()];
    let start = |n: usize| home.start(addresses[n], &["--keys", &home.path("keys")]);
    let mut servers = [start(0), start(1)];
    let names = addresses.map(|address| address.to_string());
    let [ca, client, client_key] = ["server.pem", "client.pem", "client.key"].map(|name| home.path(name));
    let args = [
        &["cert", "add", ZONE, "--certificate", &certificate, "--policy", "country: DE"][..],
        &["--acknowledge", "few-holders", "--key-server", &names[0], "--key-server", &names[1]],
        &["--key-server-ca", &ca, "--client-certificate", &client, "--client-key", &client_key],
    ];
    fixture.customer(&args.concat()).unwrap();

    fixture.await_served(NAME);
    let (fra, cdg) = (fixture.edge("fra"), fixture.edge("cdg"));
    assert_eq!(fixture.visitor().visit(NAME, cdg.visitors).unwrap().center(), "fra", "only the holder dials");
    eventually(READY_MAX, "both addresses are connected", || {
        (fra.metric("cinnabar_key_server_connections") == 2.0).then_some(())
    });
    assert_eq!(cdg.metric("cinnabar_key_server_connections"), 0.0);

    let input = home.write("input", "a transcript");
    let sign = || cdg.ask(&["sign", NAME, "--scheme", "ecdsa_secp256r1_sha256", "--in", &input, "-o", "json"]);
    let signer = || {
        let signed: Value = serde_json::from_str(&sign().unwrap()).unwrap();
        names.iter().position(|name| signed["key_server"] == *name).unwrap()
    };
    let first = signer();
    servers[first].pause();
    fixture.visitor().visit(NAME, cdg.visitors).expect("the other address signs while this one is silent");
    assert_eq!(signer(), 1 - first);

    servers.iter_mut().for_each(Child::kill_9);
    for edge in [fra, cdg].repeat(5) {
        assert!(fixture.visitor().visit(NAME, edge.visitors).is_err());
    }
    let refused = sign().unwrap_err();
    assert_eq!(refused.code, Some(3), "{refused}");
    assert!(
        refused.stderr.contains("key_server: ") && names.iter().all(|name| refused.stderr.contains(name)),
        "{refused}"
    );
    assert_eq!(cdg.metric("cinnabar_forward_ejections_total"), 0.0, "fra is not to blame");

    servers[0] = start(0);
    fixture.await_served(NAME);
}

#[test]
fn the_key_server_and_the_terminator_name_a_missing_file_and_exit_with_64() {
    let missing = "/missing/file";
    let tls = ["--certificate", missing, "--key-file", missing, "--client-ca", missing, "--keys", missing];
    for (program, args) in [("cinnabar-keyserver", &tls[..]), ("cinnabar-terminator", &["--config", missing])] {
        let output = Command::new(built(program)).args(args).args(["-o", "json"]).output().unwrap();
        let error: Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(64), "{error}");
        assert!(error["error"]["message"].as_str().unwrap().contains(missing), "{error}");
    }
}

#[tokio::test]
async fn a_pkcs11_token_signs_with_every_scheme_of_its_keys() {
    let Some(tool): Option<PathBuf> = installed("softhsm2-util").filter(|_| Path::new(SOFTHSM).exists()) else {
        return skipped("SoftHSM is missing: run make setup");
    };
    let home = Home::new();
    let conf = home.write("softhsm.conf", &format!("directories.tokendir = {}\n", home.path("keys")));
    let softhsm = |args: &[&str]| {
        run(Command::new(&tool).env("SOFTHSM2_CONF", &conf).args(args).args(["--pin", "2407"]), READY_MAX).unwrap()
    };
    softhsm(&["--init-token", "--free", "--label", "shop", "--so-pin", "0000"]);
    let kinds = [&rcgen::PKCS_RSA_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384];
    let keys = kinds.map(|kind| KeyPair::generate_for(kind).unwrap());
    for (id, key) in ["01", "02", "03"].into_iter().zip(&keys) {
        let path = home.write("import.key", &key.serialize_pem());
        softhsm(&["--import", &path, "--token", "shop", "--label", id, "--id", id]);
    }
    let (address, pin) = (free_address(), home.write("pin", "2407\n"));
    let _server = home.start(address, &["--pkcs11", SOFTHSM, "--token-label", "shop", "--pin-file", &pin]);
    let client = home.client(address).await;
    for scheme in Scheme::ALL {
        let public_key = match scheme {
            Scheme::Ed25519 => continue,
            Scheme::EcdsaSecp256r1Sha256 => keys[1].der_bytes(),
            Scheme::EcdsaSecp384r1Sha384 | Scheme::EcdsaSecp521r1Sha512 => keys[2].der_bytes(),
            _ => keys[0].der_bytes(),
        };
        let operation = Operation::new(scheme, &Input::Message("a handshake".into()));
        let signature = client.sign(Ski::of_public_key(public_key).into(), &operation).await.unwrap();
        assert!(verifies(public_key, scheme, operation.payload(), &signature), "{scheme}");
    }
}
