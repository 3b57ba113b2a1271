//! Attacks on the store, in one process: real sockets, real mutual TLS, real certificates, real disks.
//!
//! Most modules are one kind of attack: a caller without permission (`access`), a removed voter (`removed`), a node
//! that is not the intended one (`wiped`), a write that comes late or under another client's name (`sessions`), a relay
//! that alters what it passes on (`frames`, `relays`, `snapshots`, `fetches`), a wrong state (`integrity`), an old
//! state (`rollback`), a restored store (`restores`), a caller that asks for too much (`limits`, `slow`, `streams`),
//! certificates that are replaced (`reload`) or revoked (`revoked`), nodes that join (`joining`), and bytes that follow
//! no format (`fuzzed`), a service that leaves its prefix (`services`), and relays that are full, dead or falsely
//! registered (`discovery`). `fixture`, `outsider`, `forge` and `hostile` are their tools.
//! Invariant: a refused request leaves no trace.
//!
//! `memory` and `simulation` are no attacks. They measure a whole process, so each test runs in a `child`.

mod access;
#[path = "../../fuzz/bodies.rs"]
mod bodies;
mod cached;
mod child;
mod damage;
mod discovery;
mod fetches;
mod fixture;
mod forge;
mod frames;
mod fuzzed;
mod hostile;
mod http;
mod integrity;
mod joining;
mod limits;
mod listeners;
mod memory;
mod namespaces;
mod outsider;
mod quotas;
mod relays;
mod reload;
mod removed;
mod restores;
mod revoked;
mod rollback;
mod rollouts;
#[path = "../../fuzz/seeds.rs"]
mod seeds;
mod selections;
mod services;
mod sessions;
mod simulation;
mod slow;
mod snapshots;
mod sockets;
mod streams;
mod telemetry;
mod watches;
mod wiped;
