#!/usr/bin/env bash
# A rustls 0.23.49 server prefers P-384 to X25519, even if the client has sent a key share for X25519 and both sides list
# it first. OpenSSL 3.0 with its default groups then gets a HelloRetryRequest: one more round trip in every handshake.
# 0.23.46 takes the client's first group. Needs an openssl command; the groups below are a subset of its defaults.
#
# Seen, with OpenSSL 3.0:
#   0.23.46 Full X25519
#   0.23.49 FullWithHelloRetryRequest secp384r1
#
# Cinnabar's terminator offers P-384 only to clients that list it before X25519 and P-256.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout key.pem -out cert.pem \
    2>/dev/null
mkdir src
cat >src/main.rs <<'RUST'
use std::net::TcpListener;
use std::process::{Command, Stdio};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

fn main() {
    let cert = CertificateDer::from_pem_file("cert.pem").unwrap();
    let key = PrivateKeyDer::from_pem_file("key.pem").unwrap();
    let config = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![cert], key).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = Command::new("openssl")
        .args(["s_client", "-groups", "X25519:P-256:P-384", "-connect", &listener.local_addr().unwrap().to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let (mut socket, _) = listener.accept().unwrap();
    let mut server = rustls::ServerConnection::new(config.into()).unwrap();
    server.complete_io(&mut socket).unwrap();
    println!("{:?} {:?}", server.handshake_kind().unwrap(), server.negotiated_key_exchange_group().unwrap().name());
    client.kill().unwrap();
}
RUST

check() { # check VERSION EXPECTED
    cat >Cargo.toml <<TOML
[package]
name = "prefers-p384"
version = "0.0.0"
edition = "2021"

[dependencies]
rustls = { version = "=$1", default-features = false, features = ["ring", "std"] }
TOML
    local seen
    seen=$(cargo run --quiet --target-dir target)
    echo "$1 $seen"
    [ "$seen" = "$2" ] || { echo "the behaviour has changed" >&2; exit 1; }
}

check 0.23.46 "Full X25519"
check 0.23.49 "FullWithHelloRetryRequest secp384r1"
