//! Starts whole systems of real processes: for the tests, the benchmarks, the power cuts and the DoS test.
//!
//! - [`deadline`], [`ports`], [`random`]: bounded waiting, a test's own addresses and directories, repeatable choices.
//! - [`process`], [`http`], [`cluster`]: starting, stopping, killing and querying the real binary.
//! - [`authority`], [`edge`]: an authority over a cluster, and data centers with an edge node and a terminator each.
//! - [`sites`]: data centers on the globe, for the demonstration and for benchmarks.
//! - [`fleet`]: machines without an edge node, which fetch keys and report.
//! - [`network`]: data centers, such machines, and a store full of certificates, for rotations.
//! - [`intruder`]: attacks on the encryption from a machine's directory.
//! - [`visitor`], [`visitors`]: handshakes as a browser makes them; many of them, continuously.
//! - [`client`]: reading, writing and watching, with results in the form that the checkers need.
//! - [`load`], [`readers`], [`scale`]: clients, watchers and downstreams for the duration of a run, and the length of a
//!   run.
//! - [`proxy`], [`socket_owner`], [`netns`]: cutting, slowing and narrowing the links between processes.
//! - [`closed_loop`], [`machine`], [`report`], [`helper`], [`https`]: measuring, and printing the results.
//! - [`allocator`]: the most memory that a function holds at once.
//! - [`disk`]: small disks that can be filled.
//! - [`history`], [`streams`]: recording questions and answers, and checking whether a correct store could have given
//!   these answers.
//!
//! Invariant: a checker is not trusted until it has refused every kind of broken record that it must detect; its tests
//! are next to it.
#![allow(missing_docs, reason = "a variant's documentation describes its fields as well")]
#![allow(rustdoc::private_intra_doc_links, reason = "the tests' authors read its source")]

pub mod allocator;
pub mod authority;
pub mod client;
pub mod closed_loop;
pub mod cluster;
pub mod deadline;
pub mod disk;
pub mod edge;
pub mod fleet;
pub mod helper;
pub mod history;
pub mod http;
pub mod https;
pub mod intruder;
pub mod load;
pub mod machine;
pub mod memory;
pub mod netns;
pub mod network;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod random;
pub mod readers;
pub mod report;
pub mod scale;
pub mod sites;
pub mod socket_owner;
pub mod streams;
pub mod visitor;
pub mod visitors;

/// Result of a measurement; the error is for the person who runs it.
pub type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
