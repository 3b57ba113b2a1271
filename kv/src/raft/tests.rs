//! openraft's own test suite, on the real log and the real state.

use std::io;
use std::sync::Arc;

use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, StorageError};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::proto::Body;
use super::types::{Entry, LogId, Vote, membership, to_index};
use super::{LogStore, Node, Proposal, StateMachine, Types, encode, single_membership, to_log_id};
use crate::local::{Local, LocalOptions};
use crate::log::{Log, LogOptions, LogPoint, completion};
use crate::milestones::Milestones;
use crate::state::{Outcome, Rejection};

/// A log that may begin, or be purged, anywhere. The suite needs that; a voter's log never does.
struct WithHoles {
    store: LogStore,
    log: Log,
    installed: Arc<Mutex<LogPoint>>,
}

impl RaftLogStorage<Types> for WithHoles {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        self.store.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.store.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.store.save_vote(vote).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let before = entries.first().map_or(0, |entry| to_index(entry.log_id.index) - 1);
        if before > 0 && self.log.last() == LogPoint::default() {
            let (done, purged) = completion();
            self.log.purge(LogPoint { index: before, ..LogPoint::default() }, done);
            purged.await?;
        }
        self.store.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.store.truncate_after(last_log_id).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // As if a snapshot had been installed there.
        let (index, term) = (to_index(log_id.index), log_id.leader_id.term);
        if self.installed.lock().index != index {
            *self.installed.lock() = LogPoint { index, term, ..LogPoint::default() };
        }
        self.store.purge(log_id).await
    }
}

struct Builder {
    on_disk: bool,
}

impl StoreBuilder<Types, WithHoles, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, WithHoles, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions {
            sync_appends: true,
            durable: 0,
            on_fatal: Box::new(|error| panic!("the log failed: {error}")),
            on_sync: Box::new(|sync| sync()),
        };
        let log = Log::open(&dir.path().join("log"), options).unwrap();
        let milestones = Arc::new(Milestones::open(None, 0).unwrap());
        let installed = Arc::new(Mutex::new(LogPoint::default()));
        let state = self.on_disk.then(|| dir.path().join("state"));
        let local = Local::open(LocalOptions { dir: state, ..LocalOptions::default() }).unwrap();
        let store = LogStore::new(log.clone(), milestones.clone(), installed.clone()).unwrap();
        let store = WithHoles { store, log: log.clone(), installed: installed.clone() };
        let machine = StateMachine::new(local, log, milestones, installed).unwrap().with_holes();
        Ok((dir, store, machine))
    }
}

/// Voters of neighbouring versions communicate with each other. If a new openraft changes these bytes, it needs a new
/// `MESSAGE_FORMAT`, and the old one must still be supported (docs/adr/0009).
#[test]
fn voters_of_the_version_before_understand_these_messages() {
    let (vote, at) = (Vote::new(2, 3), to_log_id(5, 2));
    let membership = membership(&single_membership(1, Node { name: "v1".into(), address: "v1:1".into() })).unwrap();
    let entries = [EntryPayload::Blank, EntryPayload::Normal(Proposal(b"\x01\x01".as_slice().into()))];
    let entries = entries.into_iter().chain([EntryPayload::Membership(membership)]);
    let entries = entries.map(|payload| Entry { log_id: at.unwrap(), payload }).collect();
    let append = AppendEntriesRequest::<Types> { vote, prev_log_id: at, entries, leader_commit: at };
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new(4, 1) };
    let behind = TransferLeaderError::LogNotFlushed { expected: at, actual: None };
    let messages = [
        ("vote", encode(&VoteRequest::<Types>::new(vote, at))),
        ("vote's answer", encode(&VoteResponse::<Types>::new(vote, at, true))),
        ("append", encode(&append)),
        ("append's answer", encode(&StreamAppendResult::<Types>::Ok(at))),
        ("append's conflict", encode(&StreamAppendResult::<Types>::Err(StreamAppendError::Conflict(at.unwrap())))),
        ("append's higher vote", encode(&StreamAppendResult::<Types>::Err(StreamAppendError::HigherVote(vote)))),
        ("snapshot's answer", encode(&SnapshotResponse::<Types>::new(vote))),
        ("transfer", encode(&TransferLeaderRequest::<Types>::new(vote, 1, at))),
        ("transfer's answer", encode(&TransferLeaderResponse::<Types>::Ok(()))),
        ("transfer's vote changed", encode(&TransferLeaderResponse::<Types>::Err(changed))),
        ("transfer's log behind", encode(&TransferLeaderResponse::<Types>::Err(behind))),
        ("done", encode(&Outcome::Done { index: 5 })),
        ("written", encode(&Outcome::Written { index: 5 })),
        ("unmet", encode(&Outcome::Unmet { index: 5, condition: 1, actual: 4 })),
        ("malformed", encode(&Outcome::Refused { index: 5, rejection: Rejection::Malformed })),
        ("answered before", encode(&Outcome::Refused { index: 5, rejection: Rejection::AnsweredBefore })),
        ("no genesis", encode(&Outcome::Refused { index: 5, rejection: Rejection::NoGenesis })),
        ("second genesis", encode(&Outcome::Refused { index: 5, rejection: Rejection::SecondGenesis })),
    ];
    let hex = |body: &Body| body.data.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let found: Vec<_> = messages.iter().map(|(name, body)| format!("{name} {}", hex(body))).collect();
    assert_eq!(found, MESSAGES);
}

const MESSAGES: [&str; 18] = [
    "vote 01020000000000000001030000000000000000010200000000000000040000000000000000",
    "vote's answer 01020000000000000001030000000000000000010102000000000000000400000000000000",
    "append 010200000000000000010300000000000000000102000000000000000400000000000000030000000000000002000\
     0000000000004000000000000000000000002000000000000000400000000000000010000000200000000000000010102000\
     0000000000004000000000000000200000001000000000000000100000000000000010000000000000001000000000000000\
     10000000000000002000000000000007631040000000000000076313a310102000000000000000400000000000000",
    "append's answer 01000000000102000000000000000400000000000000",
    "append's conflict 01010000000000000002000000000000000400000000000000",
    "append's higher vote 010100000001000000020000000000000001030000000000000000",
    "snapshot's answer 01020000000000000001030000000000000000",
    "transfer 0102000000000000000103000000000000000001000000000000000102000000000000000400000000000000",
    "transfer's answer 0100000000",
    "transfer's vote changed 010100000000000000020000000000000001030000000000000000040000000000000001010000000000000000",
    "transfer's log behind 010100000001000000010200000000000000040000000000000000",
    "done 01000000000500000000000000",
    "written 01010000000500000000000000",
    "unmet 01020000000500000000000000010000000400000000000000",
    "malformed 0103000000050000000000000000000000",
    "answered before 0103000000050000000000000001000000",
    "no genesis 0103000000050000000000000002000000",
    "second genesis 0103000000050000000000000003000000",
];

#[test]
fn the_stores_pass_the_openraft_storage_suite() {
    for on_disk in [true, false] {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(Suite::test_all(Builder { on_disk })).unwrap();
    }
}
