#!/usr/bin/env bash
# rcgen changes the curve of `KeyPair::generate()` within its compatible 0.14 series, so `cargo update` changes the
# keys of a program that names no algorithm. The compiler says nothing. A peer that asks for ecdsa_secp256r1_sha256, or a
# CA that accepts only P-256, then refuses these keys.
#
# Seen:
#   0.14.10 generate: 65 bytes (P-256); generate_for(P256): 65 bytes (P-256)
#   0.14.12 generate: 97 bytes (P-384); generate_for(P256): 65 bytes (P-256)
#
# Cinnabar names the curve at every call, and clippy.toml forbids the other function.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >src/main.rs <<'RUST'
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

fn curve(key: KeyPair) -> String {
    let bytes = key.public_key_raw().len();
    format!("{bytes} bytes (P-{})", (bytes - 1) / 2 * 8)
}

fn main() {
    let (default, named) = (KeyPair::generate().unwrap(), KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    println!("generate: {}; generate_for(P256): {}", curve(default), curve(named));
}
RUST

check() { # check VERSION EXPECTED
    cat >Cargo.toml <<TOML
[package]
name = "default-curve"
version = "0.0.0"
edition = "2021"

[dependencies]
rcgen = { version = "=$1", default-features = false, features = ["ring"] }
TOML
    local seen
    seen=$(cargo run --quiet --target-dir target)
    echo "$1 $seen"
    [ "$seen" = "generate: $2; generate_for(P256): 65 bytes (P-256)" ] || { echo "the behaviour has changed" >&2; exit 1; }
}

check 0.14.10 "65 bytes (P-256)"
check 0.14.12 "97 bytes (P-384)"
