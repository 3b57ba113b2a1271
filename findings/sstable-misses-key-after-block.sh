#!/usr/bin/env bash
# sstable 0.11.1 does not find a stored key that is the last key of the block before, plus a zero byte. If the builder
# finds no shorter separator between two blocks, it appends a zero byte to the last key. That separator then equals the
# first key of the next block, so `Table::get` searches the wrong block and returns None, without an error.
#
# Seen:
#   second key [0, 0]: stored 2, found false
#   second key [0, 1]: stored 2, found true
#
# Cinnabar does not use this crate (docs/adr/0033-sorted-tables.md).
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "missed-key"
version = "0.0.0"
edition = "2021"

[dependencies]
sstable = "=0.11.1"
TOML
cat >src/main.rs <<'RUST'
use sstable::{Options, SSIterator, Table, TableBuilder};

fn main() {
    for second in [[0, 0], [0, 1]] {
        let mut file = Vec::new();
        let mut builder = TableBuilder::new(Options::default(), &mut file);
        builder.add(&[0], &[1; 5000]).unwrap(); // fills the first block
        builder.add(&second, b"value").unwrap();
        builder.finish().unwrap();
        let length = file.len();
        let table = Table::new(Options::default(), Box::new(file), length).unwrap();
        let mut entries = table.iter();
        let stored = std::iter::from_fn(|| entries.next()).count();
        println!("second key {second:?}: stored {stored}, found {}", table.get(&second).unwrap().is_some());
    }
}
RUST

seen=$(cargo run --quiet --target-dir target)
echo "$seen"
expected='second key [0, 0]: stored 2, found false
second key [0, 1]: stored 2, found true'
[ "$seen" = "$expected" ] || { echo "the behaviour has changed" >&2; exit 1; }
