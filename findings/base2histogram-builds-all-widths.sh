#!/usr/bin/env bash
# base2histogram 0.2.4: the first histogram of a process builds the bucket tables of all 16 widths (`LOG_SCALES`), and
# they are never freed. The default width needs only one small table. openraft 0.10.0-alpha.37 creates such histograms
# in `Raft::new`, even without its feature `runtime-stats`, so every voter has this memory.
#
# Seen (growth of resident anonymous memory):
#   table of the default width: 0 MiB; first histogram: 25 MiB; second histogram: 0 MiB
#
# Cinnabar accepts the cost: docs/adr/0009-openraft.md.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "all-widths"
version = "0.0.0"
edition = "2021"

[dependencies]
base2histogram = "=0.2.4"
TOML
cat >src/main.rs <<'RUST'
use base2histogram::{Histogram, LogScale};

fn anonymous_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn growth_mib<T>(create: impl FnOnce() -> T) -> u64 {
    let before = anonymous_kib();
    let _kept = create();
    anonymous_kib().saturating_sub(before) / 1024
}

fn main() {
    let table = growth_mib(|| LogScale::new(LogScale::DEFAULT_WIDTH));
    let first = growth_mib(Histogram::<()>::new);
    let second = growth_mib(Histogram::<()>::new);
    println!("{table} {first} {second}");
}
RUST

seen=$(cargo run --quiet -j1 --target-dir target)
read -r table first second <<<"$seen"
echo "table of the default width: $table MiB; first histogram: $first MiB; second histogram: $second MiB"
((table == 0 && first >= 20 && second == 0)) || { echo "the behaviour has changed" >&2; exit 1; }
