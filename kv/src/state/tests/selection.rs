//! A node that omits or caches a namespace agrees with a whole one on everything that it verifies.

use cinnabar_kv_api::namespace::{Action, Edit, NamespaceCommand, Session, Settings, Work};
use cinnabar_runtime::NodeName;

use super::*;

fn name(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn edits(fill: u8) -> Vec<Edit> {
    let edit = |key: &'static str, length: usize| Edit {
        key: key.into(),
        value: Some(vec![fill; length].into()),
        expires_ms: 0,
    };
    vec![edit("long", 2_000), edit("short", 9)]
}

/// A whole node and one with a selection, which apply the same entries.
struct Pair {
    whole: StateWriter,
    part: StateWriter,
    tape: Tape,
}

impl Pair {
    fn new(engine: &Arc<dyn Engine>, selection: &Selection) -> Self {
        let (_, whole, tape) = named(&memory());
        let (_, mut part) = State::start(RecordWriter::open(engine.clone(), selection).unwrap(), SMALL_CACHE).unwrap();
        part.apply_range(&[Tape::default().entry(genesis())]).unwrap();
        Self { whole, part, tape }
    }

    /// Applies an action that must succeed, and compares the partitions; returns its index.
    fn act(&mut self, space: &str, action: Action) -> u64 {
        let index = self.tape.last.index + 1;
        let role = if matches!(action, Action::Maintain { .. }) { "voter" } else { "operator" };
        let author = format!("spiffe://acme/{role}/a1").parse().unwrap();
        let session = Some(Session { client: client(0), sequence: index, answered_below: index });
        let body = NamespaceCommand { name: name(space), author, unix_ms: index, session, action };
        let entries = [self.tape.entry(command(&Command::Namespace(Box::new(body))))];
        assert_eq!(self.whole.apply_range(&entries).unwrap().outcomes, [Outcome::Written { index }]);
        self.part.apply_range(&entries).unwrap();
        let verified = |writer: &StateWriter| {
            let mut partitions = hash::Partitions::clone(&writer.state().point().partitions);
            partitions.retain(|name, _| self.part.state().selection().verifies(name));
            partitions
        };
        assert_eq!(verified(&self.part), verified(&self.whole), "entry {index}");
        index
    }

    fn fill(&mut self, space: &str) {
        let expected = self.act(space, Action::Create(Settings::new(&name(space))));
        self.act(space, Action::Write { conditions: Vec::new(), edits: edits(1) });
        let publish = self.act(space, Action::Begin { rollback_to: 0 });
        self.act(space, Action::Load { publish, edits: edits(2) });
        self.act(space, Action::Commit { publish, plan: None, force: false });
        let settings = Settings { quota_records: 77, ..Settings::new(&name(space)) };
        self.act(space, Action::Configure { settings, expected });
        self.part.state().make_durable().unwrap();
    }

    fn remove(&mut self, space: &str) {
        let snapshot = self.whole.state().snapshot();
        let prefixes = snapshot.namespaces.named(&name(space)).unwrap().prefixes();
        let keys = prefixes.flat_map(|prefix| snapshot.keys_from(&prefix, b"", usize::MAX).unwrap()).collect();
        let turn = self.act(space, Action::Remove);
        self.act(space, Action::Maintain { turn, work: Work::Purge(keys) });
        self.act(space, Action::Maintain { turn: turn + 1, work: Work::Purge(Vec::new()) });
        assert!(!self.part.state().point().partitions.contains_key(space.as_bytes()));
    }
}

#[test]
fn an_omitted_namespace_changes_no_other_partition() {
    let (dir, selection) =
        (tempfile::tempdir().unwrap(), Selection { kept: Some([name("kept")].into()), cached: [].into() });
    let engine = in_dir(dir.path());
    let mut pair = Pair::new(&engine, &selection);
    pair.fill("kept");
    pair.fill("other");
    pair.remove("other");
    pair.fill("other");
    let stored = |prefix: &[u8]| pair.part.state().snapshot().keys_from(prefix, b"", 9).unwrap().len();
    assert_eq!((stored(b"service/kept/"), stored(b"service/other/"), stored(b"service/\0vother/")), (2, 0, 0));
    let point = pair.part.state().point();
    drop(pair);
    let (state, _writer) = open(&engine);
    assert_eq!((state.selection(), state.point()), (&selection, point));
}

/// Answers every request with this value.
#[derive(Debug)]
struct Always(Bytes);

impl ValueSource for Always {
    fn get(&self, _: &ValueHash) -> Option<Bytes> {
        Some(self.0.clone())
    }

    fn note_hit(&self, _: &ValueHash) {}
}

#[test]
fn a_cached_namespace_has_the_same_hash_and_none_of_its_long_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut pair = Pair::new(&in_dir(dir.path()), &Selection { kept: None, cached: [name("big")].into() });
    pair.fill("big");
    let state = pair.part.state().clone();
    assert_eq!(state.point(), pair.whole.state().point());
    assert!(files(dir.path(), "values").is_empty());
    let parts = state.snapshot().keys_from(b"service/\0vbig/", b"", 9).unwrap();
    let value = Bytes::from(vec![1; 2_000]);
    let Err(StoreError::Absent(absent)) = state.get(&parts[0]) else { panic!("it is stored") };
    assert_eq!((&absent.key, absent.hash, absent.length), (&parts[0], *blake3::hash(&value).as_bytes(), 2_000));
    state.set_value_source(Arc::new(Always(value.clone())));
    assert_eq!(state.get(&parts[0]).unwrap().record.unwrap().value, value);
    assert!(matches!(state.get(&parts[1]), Err(StoreError::Absent(_))), "the source has other bytes");
    assert_eq!(state.damage().count(), 0);
    pair.remove("big");
    pair.fill("big");
}
