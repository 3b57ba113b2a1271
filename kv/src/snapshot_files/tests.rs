//! A node with a short log, and several readers that request its files.

use std::sync::atomic::AtomicU64;

use cinnabar_kv_api::Entry;
use cinnabar_runtime::{Identity, Role};
use tempfile::TempDir;

use super::*;
use crate::limits::{LOG_HELD_AFTER_MS, SNAPSHOT_RESERVE_BYTES};
use crate::local::LocalOptions;
use crate::log::{LogEntry, LogOptions, LogPoint};
use crate::test_clock::TestClock;

/// Some twenty entries.
const SEGMENT_BYTES: u64 = 1024;

struct Scene {
    files: Arc<SnapshotFiles>,
    local: Arc<Local>,
    log: Log,
    clock: Arc<TestClock>,
    free: Arc<AtomicU64>,
    /// The signers of earlier entries are revoked.
    revoked_before: Arc<AtomicU64>,
    dir: TempDir,
}

impl Scene {
    fn new() -> Self {
        let (dir, clock) = (tempfile::tempdir().unwrap(), TestClock::new());
        let options = LogOptions {
            sync_appends: false,
            durable: 0,
            on_fatal: Box::new(|error| panic!("{error}")),
            on_sync: Box::new(|sync| sync()),
        };
        let log = Log::open_sized(&dir.path().join("log"), options, SEGMENT_BYTES, 0).unwrap();
        let local = Local::open(LocalOptions::default()).unwrap();
        let free = Arc::new(AtomicU64::new(u64::MAX));
        let message = free.clone();
        let witness = |point: &Point| {
            let certificate = Bytes::copy_from_slice(&point.applied.index.to_be_bytes());
            Some(SignedCheckpoint { body: Bytes::new(), certificate, scheme: 0, signature: Bytes::new() })
        };
        let revoked_before = Arc::<AtomicU64>::default();
        let before = revoked_before.clone();
        let is_revoked = move |certificate: &[u8]| certificate < &before.load(Ordering::Relaxed).to_be_bytes()[..];
        let source = Source {
            local: local.clone(),
            log: log.clone(),
            disk: Arc::new(Disk::measured_by(move || Ok(message.load(Ordering::Relaxed)))),
            clock: clock.clone(),
            witness: Box::new(witness),
            is_revoked: Box::new(is_revoked),
        };
        let files = SnapshotFiles::open(dir.path().join("snapshots"), source).unwrap();
        Self { files, local, log, clock, free, revoked_before, dir }
    }

    async fn serve(&self, index: u64, offset: u64, at_least: u64) -> Result<Serving, Status> {
        self.serve_to(Role::Voter, index, offset, at_least).await
    }

    async fn serve_to(&self, role: Role, index: u64, offset: u64, at_least: u64) -> Result<Serving, Status> {
        let caller = Identity { cluster: "prod".parse().unwrap(), role, name: "n1".parse().unwrap() };
        self.files.serve(&caller, index, offset, at_least).await
    }

    /// Writes this many entries; returns the index of the last.
    fn write(&self, entries: u64) -> u64 {
        let payload = Bytes::from_static(&[Entry::BLANK]);
        for _ in 0..entries {
            let last = self.local.point().applied;
            let index = last.index + 1;
            let (sender, written) = std::sync::mpsc::channel();
            let done = Box::new(move |result| sender.send(result).unwrap());
            self.log.append([(index, 1, payload.clone())], done).unwrap();
            written.recv().unwrap().unwrap();
            let point = LogPoint { index, term: 1, head: last.head.next(index, 1, &payload) };
            self.local.apply(&[LogEntry { point, payload: payload.clone() }]).unwrap();
        }
        self.local.applied_index()
    }

    /// Purges as much of the log as possible; returns the last purged index.
    fn purge(&self) -> u64 {
        let upto = self.log.purgeable(1, self.clock.now());
        if upto > self.log.purged().index {
            self.log.purge(self.log.point_at(upto).unwrap(), Box::new(|result| result.unwrap()));
        }
        self.log.purged().index
    }

    /// Bytes of all files on the disk.
    fn on_disk(&self) -> u64 {
        let files = std::fs::read_dir(self.dir.path().join("snapshots")).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }
}

fn rejection(served: Result<Serving, Status>) -> Status {
    served.map(|serving| serving.made.index).expect_err("nothing is served")
}

#[tokio::test]
async fn the_log_goes_on_where_a_snapshot_ends_however_long_it_takes_to_arrive() {
    let scene = Scene::new();
    let index = scene.write(30);
    let serving = scene.serve(0, 0, 0).await.unwrap();
    assert_eq!(serving.made.index, index);
    scene.write(100);
    assert_eq!(scene.purge(), index, "what comes after the snapshot stays");
    scene.clock.pass(2 * LOG_HELD_AFTER_MS);
    assert_eq!(scene.purge(), index, "it is still on its way");
    drop(serving);
    assert_eq!(scene.purge(), index, "it is being installed");
    scene.clock.pass(LOG_HELD_AFTER_MS);
    assert!(scene.purge() > index);
    // The next reader gets a file whose next entries are in the log.
    scene.files.remove_idle();
    assert!(scene.serve(0, 0, 0).await.unwrap().made.index >= scene.log.purged().index);
    assert_eq!(rejection(scene.serve(index, 1, 0).await).code(), tonic::Code::NotFound);
}

#[tokio::test]
async fn held_log_has_a_bound_and_goes_when_the_disk_runs_full() {
    let scene = Scene::new();
    let index = scene.write(30);
    let _serving = scene.serve(0, 0, 0).await.unwrap();
    scene.write(100);
    let now = scene.clock.now();
    assert_eq!(scene.log.purgeable_within(1, u64::MAX, now), index);
    assert!(scene.log.purgeable_within(1, SEGMENT_BYTES, now) > index);
    scene.log.release_holds();
    assert!(scene.log.purgeable(1, now) > index);
}

#[tokio::test]
async fn no_snapshot_older_than_requested_is_served() {
    let scene = Scene::new();
    let old = scene.write(10);
    assert_eq!(scene.serve(0, 0, 0).await.unwrap().made.index, old);
    let new = scene.write(10);
    assert_eq!(scene.serve(0, 0, old).await.unwrap().made.index, old, "a fresh one that will do");
    assert_eq!(rejection(scene.serve(old, 1, old + 1).await).code(), tonic::Code::NotFound);
    assert_eq!(
        rejection(scene.serve_to(Role::Replica, 0, 0, old + 1).await).code(),
        tonic::Code::Unavailable,
        "too soon"
    );
    assert_eq!(scene.serve(0, 0, old + 1).await.unwrap().made.index, new);
    assert_eq!(rejection(scene.serve(0, 0, new + 1).await).code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn a_file_that_a_revoked_voter_signed_is_served_to_nobody() {
    let scene = Scene::new();
    let old = scene.write(10);
    let mut reading = scene.serve(0, 0, 0).await.unwrap();
    scene.revoked_before.store(old + 1, Ordering::Relaxed);
    assert_eq!(rejection(scene.serve(old, 1, 0).await).code(), tonic::Code::NotFound);
    assert!(reading.next_chunk().is_err(), "what its reader fetches is worth nothing");
    assert_eq!(rejection(scene.serve(0, 0, 0).await).code(), tonic::Code::Unavailable, "nobody vouches for the state");
    let new = scene.write(1);
    assert_eq!(scene.serve(0, 0, 0).await.unwrap().made.index, new);
}

#[tokio::test]
async fn a_disk_without_room_makes_no_file_and_reports_it() {
    let scene = Scene::new();
    scene.write(10);
    scene.free.store(SNAPSHOT_RESERVE_BYTES, Ordering::Relaxed);
    let refused = rejection(scene.serve(0, 0, 0).await);
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    assert!(refused.message().contains("has no room for a snapshot"), "{refused}");
    assert_eq!(scene.on_disk(), 0);
    scene.free.store(2 * SNAPSHOT_RESERVE_BYTES, Ordering::Relaxed);
    let made = scene.serve(0, 0, 0).await.unwrap().made.index;
    // An older file that is new enough is better than none.
    scene.write(10);
    scene.clock.pass(SNAPSHOT_REUSE_MS);
    scene.free.store(SNAPSHOT_RESERVE_BYTES, Ordering::Relaxed);
    assert_eq!(scene.serve(0, 0, 0).await.unwrap().made.index, made);
}

#[tokio::test]
async fn readers_that_stop_reading_do_not_fill_the_disk() {
    let scene = Scene::new();
    let mut stopped = Vec::new();
    for _ in 0..2 * SNAPSHOT_FILES_MAX {
        let newest = scene.write(10);
        stopped.push(scene.serve(0, 0, newest).await.unwrap());
        scene.clock.pass(SNAPSHOT_REUSE_MS);
    }
    let made = scene.files.made.lock().await.len();
    assert!(made <= SNAPSHOT_FILES_MAX, "{made}");
    // The removed files have no bytes left, although they are still open.
    let kept: u64 = stopped.iter().map(|serving| serving.file.length().unwrap()).sum();
    assert_eq!(kept, scene.on_disk());
    scene.clock.pass(SNAPSHOT_IDLE_MS_MAX);
    scene.files.remove_idle();
    assert_eq!(scene.on_disk(), 0);
    stopped.iter_mut().for_each(|serving| drop(serving.next_chunk().unwrap_err()));
}

#[tokio::test]
async fn a_file_whose_caller_left_is_removed_like_any_other() {
    let scene = Scene::new();
    scene.write(10);
    let mut left = Box::pin(scene.serve(0, 0, 0));
    assert!(futures::poll!(&mut left).is_pending(), "the file is being made");
    drop(left);
    let newest = scene.write(10);
    drop(scene.serve(0, 0, newest).await.unwrap());
    scene.clock.pass(SNAPSHOT_IDLE_MS_MAX);
    scene.files.remove_idle();
    assert_eq!(scene.on_disk(), 0);
}

#[tokio::test]
async fn a_replica_ends_no_snapshot_that_is_being_read() {
    let scene = Scene::new();
    scene.write(10);
    let mut reading = scene.serve(0, 0, 0).await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..2 * SNAPSHOT_FILES_MAX {
        scene.clock.pass(SNAPSHOT_REUSE_MS);
        let newest = scene.write(10);
        unread.push(scene.serve_to(Role::Replica, 0, 0, newest).await);
    }
    assert!(reading.next_chunk().unwrap().is_some());
    assert_eq!(rejection(unread.pop().unwrap()).code(), tonic::Code::Unavailable);
    let newest = scene.write(10);
    assert_eq!(scene.serve(0, 0, newest).await.unwrap().made.index, newest, "a voter does not wait");
}

#[tokio::test]
async fn one_caller_reads_a_bounded_number_of_snapshots() {
    let scene = Scene::new();
    scene.write(10);
    let mut open = Vec::new();
    for _ in 0..SNAPSHOTS.per_caller_max {
        open.push(scene.serve_to(Role::Replica, 0, 0, 0).await.unwrap());
    }
    // With another code, the caller would delete what it has fetched.
    assert_eq!(rejection(scene.serve_to(Role::Replica, 0, 0, 0).await).code(), tonic::Code::Unavailable);
    scene.serve(0, 0, 0).await.unwrap();
    open.clear();
    scene.serve_to(Role::Replica, 0, 0, 0).await.unwrap();
}

#[tokio::test]
async fn ever_new_selections_take_one_place_and_delay_nobody() {
    let scene = Scene::new();
    scene.write(10);
    let serve = async |caller: &str, kept: &str| {
        let caller = Identity { cluster: "prod".parse().unwrap(), role: Role::Replica, name: caller.parse().unwrap() };
        let selection = Selection { kept: Some([kept.parse().unwrap()].into()), ..Selection::default() };
        scene.files.serve_selection(&caller, selection, 0, 0, 0).await
    };
    for kept in ["a", "b", "c"] {
        scene.clock.pass(SNAPSHOT_GAP_MS);
        drop(serve("greedy", kept).await.unwrap());
        assert_eq!(rejection(serve("greedy", "z").await).code(), tonic::Code::Unavailable);
        assert_eq!(scene.files.selected.lock().await.len(), 1);
    }
    let mut reading = vec![serve("sharing", "c").await.unwrap()];
    for n in 1..crate::limits::SELECTED_FILES_MAX {
        reading.push(serve(&format!("r{n}"), &format!("n{n}")).await.unwrap());
    }
    assert!(reading.iter().all(|serving| !serving.made.selection.is_whole()));
    assert!(serve("late", "z").await.unwrap().made.selection.is_whole(), "all places are being read");
    assert!(reading.iter_mut().all(|serving| serving.next_chunk().is_ok()));
}
