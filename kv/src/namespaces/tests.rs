//! Namespaces against a model made of maps, in random histories; and the rules that a random history cannot show.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use cinnabar_kv_api::limits::{BATCH_OPS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use cinnabar_kv_api::namespace::{Action, Edit, NamespaceCommand, Plan, Rejection, Session, Settings, Stage, Step};
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::{ClientId, Command, Key, Op, StoreId, Write, proto};
use proptest::prelude::*;

use super::*;
use crate::local::{Local, LocalOptions};
use crate::log::{LogEntry, LogPoint};
use crate::state::{self, Outcome};
use crate::watch::Watch;

const PREFIX: &str = "service/web/";
const HISTORY_MS: u64 = 10_000;

type Table = BTreeMap<Bytes, Bytes>;

/// One log, applied to a node of a plan's first stage, one of its second, and one of none.
struct Store {
    nodes: [Arc<Local>; 3],
    log: Vec<LogEntry>,
    unix_ms: u64,
}

fn node(stage: usize, options: LocalOptions) -> Arc<Local> {
    let local = Local::open(options).unwrap();
    let attributes = [("stage".to_owned(), stage.to_string())].into();
    local.set_machine(Machine { name: format!("n{stage}"), attributes });
    local
}

fn plan() -> Plan {
    let stage = |n: usize| {
        let attributes = [("stage".to_owned(), [n.to_string()].into())].into();
        Stage { attributes, percent: 100, ..Stage::default() }
    };
    Plan { stages: vec![stage(0), stage(1)], ..Plan::default() }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Edit {
    Edit { key: key.into(), value: Some(value.into()), expires_ms: 0 }
}

fn delete(key: &'static str) -> Edit {
    Edit { key: key.into(), value: None, expires_ms: 0 }
}

fn write(edits: Vec<Edit>) -> Action {
    Action::Write { conditions: Vec::new(), edits }
}

fn commit(publish: u64) -> Action {
    Action::Commit { publish, plan: None, force: false }
}

impl Store {
    fn new(change: impl FnOnce(&mut Settings)) -> Self {
        let nodes = [0, 1, 2].map(|stage| node(stage, LocalOptions::default()));
        let mut store = Self { nodes, log: Vec::new(), unix_ms: 1 };
        store.apply(&Command::Genesis { cluster: "acme".parse().unwrap(), store_id: StoreId([7; 16]) });
        let mut settings = Settings { history_ms: HISTORY_MS, ..Settings::new(&"web".parse().unwrap()) };
        change(&mut settings);
        store.by("operator/ann", Action::Create(settings)).unwrap();
        store
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let (payload, last) = (command.to_payload(), self.log.last().map_or(LogPoint::default(), |last| last.point));
        let point = LogPoint { index: last.index + 1, term: 1, head: last.head.next(last.index + 1, 1, &payload) };
        self.log.push(LogEntry { point, payload });
        self.nodes.each_ref().map(|node| node.apply(&self.log[self.log.len() - 1..]).unwrap())[0].remove(0)
    }

    fn command(&self, author: &str, action: Action) -> NamespaceCommand {
        let (name, author) = ("web".parse().unwrap(), format!("spiffe://acme/{author}").parse().unwrap());
        NamespaceCommand { name, author, unix_ms: self.unix_ms, session: None, action }
    }

    fn by(&mut self, author: &str, action: Action) -> Result<u64, Rejection> {
        match self.apply(&Command::Namespace(self.command(author, action).into())) {
            Outcome::Written { index } => Ok(index),
            Outcome::Refused { rejection: state::Rejection::Namespace(rejection), .. } => Err(rejection),
            other => panic!("{other:?}"),
        }
    }

    fn act(&mut self, action: Action) -> Result<u64, Rejection> {
        self.by("service/web", action)
    }

    /// Begins a publish and loads it.
    fn load(&mut self, edits: Vec<Edit>) -> u64 {
        let publish = self.act(Action::Begin { rollback_to: 0 }).unwrap();
        for edits in edits.chunks(BATCH_OPS_MAX) {
            self.act(Action::Load { publish, edits: edits.to_vec() }).unwrap();
        }
        publish
    }

    fn space(&self) -> Option<Arc<Namespace>> {
        self.nodes[0].view().namespaces().stored().next().cloned()
    }

    fn work(&self) -> Option<Action> {
        self.nodes[0].view().maintenance(&*self.space()?, self.unix_ms).unwrap()
    }

    fn maintain(&mut self) {
        while let Some(work) = self.work() {
            self.by("voter/v1", work).unwrap();
        }
    }

    /// All stored keys except those of sessions.
    fn stored_keys(&self) -> Vec<Bytes> {
        let mut keys = self.nodes[0].state().snapshot().keys_from(b"", b"", 100_000).unwrap();
        keys.retain(|key| !key.starts_with(state::hash::SESSION_PREFIX));
        keys
    }
}

/// The records under a prefix, read in small pages.
fn scan(node: &Local, access: &Access, prefix: &'static str, at: At) -> Result<Table, ViewError> {
    let (view, prefix, mut table) = (node.view(), Bytes::from(prefix), Table::new());
    let mut request = PageRequest { prefix, after: Bytes::new(), at, keys_only: false, records_max: 3, bytes_max: 999 };
    let open = view.state.open_scan(0)?;
    loop {
        let core = || view.state.scan_page(open, 0, &request.prefix, &request.after, 3, 999);
        let page = view.page(access, &request, core).inspect_err(|_| view.state.close_scan(open))?;
        for (key, record) in page.records {
            assert!(table.last_key_value().is_none_or(|(last, _)| *last < key), "keys come in order, once");
            table.insert(key, record.value);
        }
        let Some(next) = page.next else { break };
        request.after = next;
    }
    view.state.close_scan(open);
    Ok(table)
}

/// The values and expiry times of the committed table, and of an open publish.
#[derive(Default)]
struct Model {
    committed: BTreeMap<Bytes, Edit>,
    open: Option<(u64, BTreeMap<Bytes, Edit>)>,
    stages_begun: usize,
    /// After each entry: the table that each node served. That of the last node is the committed one.
    past: BTreeMap<u64, [Table; 3]>,
}

impl Model {
    fn merge(table: &mut BTreeMap<Bytes, Edit>, edits: impl IntoIterator<Item = Edit>) {
        table.extend(edits.into_iter().map(|edit| (edit.key.clone(), edit)));
        table.retain(|_, edit| edit.value.is_some());
    }

    fn served(&self, stage: usize) -> Table {
        let mut table = self.committed.clone();
        if let Some((_, edits)) = self.open.as_ref().filter(|_| stage < self.stages_begun) {
            Self::merge(&mut table, edits.values().cloned());
        }
        let full = |key: Bytes| Bytes::from([PREFIX.as_bytes(), &key].concat());
        table.into_iter().map(|(key, edit)| (full(key), edit.value.unwrap())).collect()
    }

    fn end(&mut self, is_committed: bool) {
        let (_, edits) = self.open.take().unwrap();
        Self::merge(&mut self.committed, edits.into_values().filter(|_| is_committed));
        self.stages_begun = 0;
    }

    /// Applies one move to the store, and its expected effect to the model.
    fn play(&mut self, store: &mut Store, (kind, edits): (u8, Vec<Edit>)) {
        let later = |edit: Edit| Edit { expires_ms: edit.expires_ms * (store.unix_ms + 4_000), ..edit };
        let mut edits: Vec<_> = edits.into_iter().map(later).collect();
        let steer = |publish, step| Action::Steer { publish, expected: 0, step };
        match (kind, self.open.as_mut()) {
            (0, _) => store.unix_ms += 3_000,
            (1..=3, _) => self.maintain(store),
            (4..=6, None) => {
                store.act(write(edits.clone())).unwrap();
                Self::merge(&mut self.committed, edits);
            }
            (_, None) => self.open = store.act(Action::Begin { rollback_to: 0 }).ok().map(|id| (id, BTreeMap::new())),
            (4..=6, Some((publish, loaded))) if self.stages_begun == 0 => {
                edits.retain(|edit| !loaded.contains_key(&edit.key));
                if !edits.is_empty() {
                    store.act(Action::Load { publish: *publish, edits: edits.clone() }).unwrap();
                    loaded.extend(edits.into_iter().map(|edit| (edit.key.clone(), edit)));
                }
            }
            (7, Some(&mut (publish, _))) => {
                store.act(steer(publish, Step::Abort("no".to_owned()))).unwrap();
                self.end(false);
            }
            (8, Some(&mut (publish, _))) => {
                store.act(if self.stages_begun == 0 { commit(publish) } else { steer(publish, Step::Finish) }).unwrap();
                self.end(true);
            }
            (_, Some(&mut (publish, _))) => {
                let begin = Action::Commit { publish, plan: Some(plan()), force: false };
                store.act(if self.stages_begun == 0 { begin } else { steer(publish, Step::Advance) }).unwrap();
                self.stages_begun += 1;
                if self.stages_begun > 2 {
                    self.end(true);
                }
            }
        }
        self.past.insert(store.log.len() as u64, [0, 1, 2].map(|stage| self.served(stage)));
    }

    fn maintain(&mut self, store: &mut Store) {
        let Some(work) = store.work() else { return };
        store.by("voter/v1", work.clone()).unwrap();
        if matches!(work, Action::Maintain { work: cinnabar_kv_api::namespace::Work::Expire(_), .. }) {
            self.committed.retain(|_, edit| edit.expires_ms == 0 || edit.expires_ms > store.unix_ms);
        }
    }

    fn compare(&self, store: &Store) {
        let ((&tip, tables), status) = (self.past.last_key_value().unwrap(), &store.space().unwrap().status);
        let bytes: usize = tables[2].iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!((status.usage.records, status.usage.bytes), (tables[2].len() as u64, bytes as u64));
        for (stage, node) in store.nodes.iter().enumerate() {
            for key in (0..8).map(|n| Bytes::from(format!("{PREFIX}{n}"))) {
                assert_eq!(node.get(&key).unwrap().record.map(|it| it.value).as_ref(), tables[stage].get(&key));
            }
        }
        let view = store.nodes[0].view();
        for (&index, then) in self.past.iter().rev().step_by(3).take(6) {
            let committed = scan(&store.nodes[0], &Access::All, PREFIX, At::Committed(index));
            if index < status.history_from {
                assert!(matches!(committed, Err(ViewError::Gone { .. })));
                continue;
            }
            assert_eq!(committed.unwrap(), then[2], "committed at {index}");
            for (stage, node) in store.nodes.iter().enumerate().filter(|_| index >= status.last_undo) {
                assert_eq!(scan(node, &Access::All, "", At::Served(index)).unwrap(), then[stage], "served at {index}");
            }
            let (mut table, page) =
                (tables[2].clone(), view.diff(&store.space().unwrap(), (index, tip), None).unwrap());
            for Difference { before, after } in page.differences {
                let key = Bytes::from([PREFIX.as_bytes(), &before.key].concat());
                assert_eq!(table.remove(&key), after.value);
                table.extend(before.value.map(|value| (key, value)));
            }
            assert!(page.next.is_some() || table == then[2], "the difference leads back to {index}");
        }
    }

    /// A watch from each past index reproduces what its node served at every step, or says that it cannot.
    async fn watch(&self, store: &Store) {
        let (tip, history_from) = (store.log.len() as u64, store.space().unwrap().status.history_from);
        for (stage, node) in store.nodes.iter().enumerate() {
            for (&after_index, then) in self.past.iter().step_by(7) {
                let (origin, mut table) = (Some(Local::origin(&node.view())), then[stage].clone());
                let request = proto::WatchRequest { prefix: PREFIX.into(), after_index, origin, ..Default::default() };
                let mut watch = Watch::open(node.clone(), Access::All, request);
                loop {
                    match watch.next().await.unwrap().message.unwrap() {
                        Message::Changes(changes) => {
                            for event in changes.events {
                                table.remove(&event.key);
                                table
                                    .extend((event.kind() == proto::op::Kind::Put).then_some((event.key, event.value)));
                            }
                            assert!(changes.more || table == self.past[&changes.index][stage], "at {}", changes.index);
                        }
                        Message::Progress(progress) if progress.applied_index < tip => {}
                        Message::Progress(_) => break assert_eq!(table, self.past[&tip][stage]),
                        Message::Resync(resync) => break assert!(after_index < history_from, "{resync:?}"),
                    }
                }
            }
        }
    }
}

fn moves() -> impl Strategy<Value = Vec<(u8, Vec<Edit>)>> {
    let length = prop_oneof![8 => Just(3), 2 => Just(470), 2 => Just(471), 1 => Just(70_000)];
    let value = proptest::option::weighted(0.7, (any::<u8>(), length).prop_map(|(byte, n)| Bytes::from(vec![byte; n])));
    let edit = (0..8u8, value, proptest::bool::weighted(0.25));
    let edit = edit.prop_map(|(key, value, expires): (u8, _, bool)| Edit {
        key: key.to_string().into(),
        value,
        expires_ms: expires.into(),
    });
    proptest::collection::vec((0..11u8, proptest::collection::vec(edit, 1..4)), 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn reads_history_and_watches_agree_with_a_model_and_nothing_leaks(moves in moves(), range in 1..40usize) {
        let (mut store, mut model) = (Store::new(|_| {}), Model::default());
        for one in moves {
            model.play(&mut store, one);
            model.compare(&store);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(model.watch(&store));

        if model.open.is_some() {
            model.play(&mut store, (7, Vec::new()));
        }
        for _ in 0..2 {
            store.unix_ms += HISTORY_MS;
            store.maintain();
        }
        let live = model.committed.values().filter(|edit| edit.expires_ms == 0);
        let parts = |bytes: usize| if bytes <= 470 { 0 } else { bytes.div_ceil(state::namespace::PART_BYTES) };
        let records: usize = live.map(|edit| 1 + parts(edit.value.as_ref().unwrap().len())).sum();
        prop_assert_eq!(store.stored_keys().len(), records + 2, "{:?}", store.stored_keys());
        prop_assert_eq!(store.space().unwrap().status.history_bytes, 0);

        let other = node(0, LocalOptions::default());
        store.log.chunks(range).for_each(|range| drop(other.apply(range).unwrap()));
        prop_assert_eq!(other.point(), store.nodes[0].point());
    }
}

#[test]
fn a_quota_refuses_only_what_grows() {
    let mut store = Store::new(|settings| (settings.quota_bytes, settings.quota_records) = (100, 2));
    store.act(write(vec![put("a", vec![0; 50]), put("b", "")])).unwrap();
    assert_eq!(store.act(write(vec![put("c", "")])), Err(Rejection::QuotaRecords { needed: 3, quota: 2 }));
    assert_eq!(store.act(write(vec![put("b", vec![0; 25])])), Err(Rejection::QuotaBytes { needed: 101, quota: 100 }));
    let publish = store.load(vec![put("c", vec![0; 50]), put("d", "")]);
    assert!(matches!(store.act(commit(publish)), Err(Rejection::QuotaBytes { .. })));
    store.act(Action::Load { publish, edits: vec![delete("a"), delete("b")] }).unwrap();
    store.act(commit(publish)).unwrap();

    let settings = Settings { quota_bytes: 1, quota_records: 1, ..(*store.space().unwrap().settings).clone() };
    let configure = |expected| Action::Configure { settings: settings.clone(), expected };
    assert_eq!(store.by("operator/ann", configure(1)), Err(Rejection::Changed));
    store.by("operator/ann", configure(2)).unwrap();
    store.act(write(vec![put("c", vec![0; 49])])).unwrap();
    let publish = store.load(vec![put("c", vec![0; 48])]);
    store.act(commit(publish)).unwrap();
}

#[test]
fn guards_and_rights_hold_in_the_log_itself() {
    let mut store = Store::new(|settings| (settings.max_change_percent, settings.max_value_bytes) = (50, 4));
    store.act(write(vec![put("a", "1"), put("b", "1")])).unwrap();
    assert_eq!(store.act(write(vec![put("a", "12345")])), Err(Rejection::ValueBytes { bytes: 5, most: 4 }));
    for stranger in ["service/other", "edge/web", "authority/web", "voter/v1"] {
        assert_eq!(store.by(stranger, write(vec![delete("a")])), Err(Rejection::Denied), "{stranger}");
    }
    assert_eq!(store.act(Action::Remove), Err(Rejection::Denied));

    let publish = store.load(vec![put("a", "2"), delete("b"), put("c", "2")]);
    assert_eq!(store.act(write(vec![delete("a")])), Err(Rejection::PublishOpen { publish }));
    assert_eq!(store.act(Action::Load { publish, edits: vec![put("a", "3")] }), Err(Rejection::DuplicateKey));
    assert_eq!(store.act(commit(publish)), Err(Rejection::ChangeShare { touched: 2, records: 2, percent: 50 }));
    assert_eq!(store.act(Action::Commit { publish, plan: None, force: true }), Err(Rejection::Denied));
    let finish = Action::Steer { publish, expected: 0, step: Step::Finish };
    assert_eq!(store.act(finish), Err(Rejection::NotOpen { publish }), "no way around the guards");

    let ops = vec![Op::Delete { key: Key::new("service/web/a").unwrap() }];
    let raw = Write { client: ClientId([1; 16]), sequence: 1, answered_below: 0, conditions: Vec::new(), ops };
    assert!(matches!(store.apply(&Command::Write(raw)), Outcome::Refused { .. }));
}

#[test]
fn a_retry_is_answered_and_conditions_see_no_aborted_version() {
    let mut store = Store::new(|_| {});
    let session = Some(Session { client: ClientId([1; 16]), sequence: 1, answered_below: 0 });
    let once = Command::Namespace(
        NamespaceCommand { session, ..store.command("service/web", write(vec![put("a", "1")])) }.into(),
    );
    assert_eq!([store.apply(&once), store.apply(&once)], [3, 3].map(|index| Outcome::Written { index }));
    let publish = store.load(vec![put("a", "2")]);
    store.act(Action::Steer { publish, expected: 0, step: Step::Abort(String::new()) }).unwrap();
    store.act(Action::Write { conditions: vec![("a".into(), 3)], edits: vec![put("a", "3")] }).unwrap();
}

#[test]
fn the_largest_record_survives_a_restart_and_a_snapshot_in_mid_rollout() {
    let (mut store, directory) = (Store::new(|_| {}), tempfile::tempdir().unwrap());
    let key = "k".repeat(KEY_BYTES_MAX - PREFIX.len());
    let large = |byte| Edit { expires_ms: u64::MAX, ..put(key.clone(), vec![byte; VALUE_BYTES_MAX]) };
    store.act(write(vec![large(0)])).unwrap();
    let publish = store.load(vec![large(1)]);
    store.act(Action::Commit { publish, plan: Some(plan()), force: false }).unwrap();
    let file = directory.path().join("snapshot");
    store.nodes[2].open_dump(|_| ()).0.write(&file, None).unwrap();
    let options = LocalOptions { dir: Some(directory.path().join("state")), ..LocalOptions::default() };
    node(0, options.clone()).install(&file).unwrap();
    for (stage, byte) in [(0, 1), (1, 0)] {
        let read = node(stage, options.clone()).get(format!("{PREFIX}{key}").as_bytes()).unwrap();
        assert_eq!(read.record.map(|record| record.value), large(byte).value);
    }
}

#[test]
fn a_reader_sees_only_its_namespaces_and_a_removal_leaves_nothing() {
    let mut store = Store::new(|settings| settings.read_groups = ["www-data".to_owned()].into());
    let ops =
        ["a", "b", "c", "d", "t", "u"].map(|key| Op::Put { key: Key::new(key).unwrap(), value: Bytes::new() }).into();
    let client = ClientId([1; 16]);
    store.apply(&Command::Write(Write { client, sequence: 1, answered_below: 0, conditions: Vec::new(), ops }));
    let before = store.act(write((0..200).map(|n| put(n.to_string(), vec![0; 500])).collect())).unwrap();
    let user = |group: &str| Access::User(LocalUser { users: Vec::new(), groups: vec![group.to_owned()] }.into());
    for (access, records) in [(Access::All, 206), (Access::Core, 6), (user("www-data"), 200), (user("other"), 0)] {
        assert_eq!(scan(&store.nodes[0], &access, "", At::Tip).unwrap().len(), records, "{access:?}");
    }
    store.by("operator/ann", Action::Remove).unwrap();
    assert!(matches!(scan(&store.nodes[0], &Access::All, PREFIX, At::Served(before)), Err(ViewError::Gone { .. })));
    store.maintain();
    assert_eq!(store.stored_keys().len(), 7, "the other records, and the index of the removal");
}

#[test]
fn a_history_above_its_bytes_is_trimmed_at_once() {
    let mut store = Store::new(|settings| settings.history_bytes = 1 << 20);
    let indexes: Vec<_> = (0..8).map(|n| store.act(write(vec![put("a", vec![n; 300_000])])).unwrap()).collect();
    store.maintain();
    assert_eq!(store.space().unwrap().status.history_from, indexes[4]);
}

#[test]
fn no_reader_sees_half_of_a_table() {
    let (mut store, stop) = (Store::new(|_| {}), AtomicBool::new(false));
    let reader = store.nodes[0].clone();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let number = |key: &str| reader.get(key.as_bytes()).unwrap().record.map_or(0, |record| record.value[0]);
            while !stop.load(Ordering::Relaxed) {
                let seen = ["service/web/0", "service/web/39", "service/web/0"].map(number);
                assert!(seen.is_sorted() && seen.iter().all(|n| n % 2 == 0), "{seen:?}");
            }
        });
        for n in 1..=20 {
            let publish = store.load((0..20).map(|key| put(key.to_string(), vec![n])).collect());
            store
                .act(Action::Load { publish, edits: (20..40).map(|key| put(key.to_string(), vec![n])).collect() })
                .unwrap();
            let abort = Action::Steer { publish, expected: 0, step: Step::Abort(String::new()) };
            store.act(if n % 2 == 0 { commit(publish) } else { abort }).unwrap();
            store.maintain();
        }
        stop.store(true, Ordering::Relaxed);
    });
}
