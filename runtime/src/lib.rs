//! Common parts of all processes of the system: interfaces to the outside world, identity, mutual TLS, configuration,
//! telemetry, health and an orderly shutdown.
//!
//! [`cli`] is the frame of every program, [`table`] renders its tables. [`http`] is the HTTP client, [`rates`] the rate
//! limiter; [`accept`] handles the errors of listeners.
//!
//! Flow of a process: [`config`] reads its file, [`telemetry`] opens its log, [`mtls`] loads its identity, [`shutdown`]
//! listens for signals, [`health`] answers probes, [`backoff`] sets the delays between attempts; every clock, random
//! byte and socket comes from [`mod@env`]. [`pki`] makes the certificates, [`mod@file`] writes files safely to disk.
//! [`mod@codec`] turns values into bytes, [`process`] names the reason why a process ends. [`mod@allocator`] allocates
//! the memory, [`memory`] keeps it out of swap and core files; [`random`] gives random numbers to the code that makes
//! keys. [`Revocations`] are certificates that were withdrawn. [`timestamp`] writes times for people. [`admission`],
//! [`members`] and [`local`] bound callers' open resources, [`descriptors`] those of the process; [`scrape`] serves
//! metrics to another host. [`mod@fs`] stores files that must survive a crash, [`threads`] runs work that must not
//! delay other tasks: on the machine, or on a simulated one ([`simulation`]). [`systemd`] gets a report that the
//! process serves; [`users`] reads users' names; [`usage`] measures the process. Invariant: this crate knows no
//! service. It depends on none of ours and contains nothing that only one process would use.
#![deny(unsafe_code)]

pub mod accept;
pub mod admission;
pub mod allocator;
pub mod backoff;
pub mod cli;
pub mod codec;
pub mod config;
pub mod descriptors;
pub mod disk;
pub mod env;
pub mod file;
pub mod fs;
pub mod grpc;
pub mod health;
pub mod http;
pub mod id;
pub mod local;
mod log_writer;
mod mapped;
pub mod members;
pub mod memory;
pub mod mtls;
pub mod pki;
pub mod process;
pub mod random;
pub mod rates;
pub mod scrape;
pub mod shutdown;
pub mod simulation;
pub mod systemd;
pub mod table;
pub mod telemetry;
pub mod threads;
pub mod timestamp;
pub mod usage;
pub mod users;

/// The generated gRPC messages, client and server of certificate renewal.
#[allow(missing_docs, clippy::all)]
pub mod proto {
    include!("../proto/cinnabar.authority.v1.rs");
}

pub use admission::{Admission, Permit, Source};
pub use allocator::Allocator;
pub use backoff::Backoff;
pub use config::ConfigError;
pub use env::{Clock, Env, Net, Rng};
pub use health::{Admin, Health};
pub use id::{ClusterId, Identity, NodeName, Role};
pub use members::{Caller, MemberLimits, Members, PeerInfo};
pub use mtls::{
    Acceptor, AcceptorLimits, AuthoritiesCheck, Revocation, Revocations, Signature, Tls, TlsError, TlsFiles, TlsIo,
    VerifyError,
};
pub use process::ProcessError;
pub use shutdown::{Hangup, Shutdown};
pub use telemetry::LogFormat;
