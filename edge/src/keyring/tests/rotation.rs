//! Handshakes while one generation replaces another.

use cinnabar_abe::{Attributes, SystemSecretKey};
use cinnabar_authority_api::records::State;

use super::*;
use crate::fixture::{LaterGeneration, MadePolicy};

const POLICY: &str = "country: DE";
const DE: &[(&str, &str)] = &[("country", "DE")];

/// A node during a rotation from generation 1 to 2, with one certificate.
struct Node {
    world: World,
    policy: Arc<MadePolicy>,
    record_index: RecordIndex,
    machine: MachineKeys,
    keyring: Keyring,
    cert: Cert,
}

/// The second generation, and the machine's key of it.
struct SecondGeneration {
    system: LaterGeneration,
    key: AttributeKey,
}

impl SecondGeneration {
    fn new() -> Self {
        let system = LaterGeneration::new(2);
        Self { key: system.key("DE"), system }
    }
}

/// The same key once more.
fn again(key: &AttributeKey) -> AttributeKey {
    AttributeKey::from_bytes(key.to_bytes().expose()).unwrap()
}

/// Data that arrives during a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Prepared,
    Record,
    Key,
    Switch,
    Wrapped,
}

use Arrival::{Key, Prepared, Record, Switch, Wrapped};

impl Node {
    fn new() -> Self {
        let mut world = World::new(Mode::Production);
        let policy = world.policy(POLICY);
        let cert = world.cert("a.example", 1, &policy);
        world.serve(&cert);
        let key = world.key("DE");
        Self::over(world, policy.into(), cert, &key)
    }

    /// A copy of the node at its start.
    fn copy(&self) -> Self {
        let key = &self.machine.newest()[&generation(1)];
        Self::over(self.world.copy(), self.policy.clone(), self.cert.clone(), key)
    }

    fn over(mut world: World, policy: Arc<MadePolicy>, cert: Cert, key: &AttributeKey) -> Self {
        world.store.cover();
        let (record_index, machine) = (world.store.record_index(None), MachineKeys::default());
        machine.take(BTreeMap::from([(generation(1), again(key))]));
        machine.settle();
        let keyring = Keyring::new(record_index.clone(), machine.clone());
        Self { world, policy, record_index, machine, keyring, cert }
    }

    fn arrives(&mut self, arrival: Arrival, second: &SecondGeneration) {
        match arrival {
            Prepared => self.world.prepare(&second.system),
            Wrapped => {
                self.policy = self.world.later_policy(POLICY, &second.system).into();
                self.cert = self.world.cert("a.example", 1, &self.policy);
                self.world.serve(&self.cert);
            }
            Record => self.world.issue("fra-1", "fra", &[(1, DE), (2, DE)]),
            Key => self.machine.take(BTreeMap::from([(generation(2), again(&second.key))])),
            Switch => self.world.set_states(&[(2, State::Active), (1, State::Retiring)]),
        }
        self.record_index.catch_up();
    }

    /// Signs with the keys in memory, and as a process that starts at this moment.
    async fn signs(&self) -> Result<(), KeyUnavailable> {
        let cert = view(&self.record_index, &self.cert);
        self.keyring.key(&cert).await?;
        Keyring::new(self.record_index.clone(), self.machine.clone()).key(&cert).await.map(drop)
    }

    async fn prove(&self) -> u32 {
        self.keyring.open_all().await;
        self.keyring.proven_generation()
    }

    fn end_first(&mut self) {
        self.world.set_states(&[(1, State::Destroyed)]);
        self.machine.forget(&[generation(1)]);
        self.record_index.catch_up();
    }
}

/// All possible orders of these arrivals.
fn orders(arrivals: &[Arrival]) -> Vec<Vec<Arrival>> {
    if arrivals.is_empty() {
        return vec![Vec::new()];
    }
    let after = |first: &Arrival| {
        let rest: Vec<Arrival> = arrivals.iter().copied().filter(|other| other != first).collect();
        orders(&rest).into_iter().map(|rest| [&[*first], &rest[..]].concat()).collect::<Vec<_>>()
    };
    arrivals.iter().flat_map(after).collect()
}

#[tokio::test]
async fn a_node_signs_or_forwards_in_whatever_order_records_and_keys_arrive() {
    let (first, second) = (Node::new(), SecondGeneration::new());
    let place = |order: &[Arrival], arrival| order.iter().position(|other| *other == arrival);
    let all = orders(&[Prepared, Record, Key, Switch, Wrapped]);
    // The store keeps the order of the authority's steps.
    let is_possible = |order: &&Vec<Arrival>| [Prepared, Switch, Wrapped].map(|step| place(order, step)).is_sorted();
    let possible: Vec<_> = all.iter().filter(is_possible).collect();
    assert_eq!(possible.len(), 20);
    for order in possible {
        let mut node = first.copy();
        node.signs().await.unwrap();
        assert_eq!(node.prove().await, 1);
        for (n, arrival) in order.iter().enumerate() {
            node.arrives(*arrival, &second);
            let has = |arrival| order[..=n].contains(&arrival);
            // Without its key, the router asks other machines.
            let opens = !has(Wrapped) || (has(Key) && has(Record));
            let expected = if opens { Ok(()) } else { Err(KeyUnavailable::NoKey) };
            assert_eq!(node.signs().await, expected, "{order:?} after {arrival:?}");
            let is_proven = has(Switch) && has(Key) && has(Record);
            assert_eq!(node.prove().await == 2, is_proven, "{order:?} after {arrival:?}");
        }
        node.end_first();
        node.signs().await.unwrap_or_else(|error| panic!("{order:?} at the end: {error}"));
        node.keyring.open_all().await;
        assert_eq!(node.keyring.opened(), [node.policy.0], "the old policy key is erased");
    }
}

#[tokio::test]
async fn a_new_attribute_key_that_opens_nothing_proves_nothing() {
    let mut node = Node::new();
    // The key has the right attributes, and is of another generation.
    let second = SecondGeneration { key: node.world.key("DE"), system: LaterGeneration::new(2) };
    for arrival in [Prepared, Record, Key, Switch, Wrapped] {
        node.arrives(arrival, &second);
    }
    assert_eq!((node.prove().await, node.keyring.unproven()), (0, 1));
    let rejection = cinnabar_edge_api::Rejection::from(node.signs().await.unwrap_err());
    assert_eq!(rejection.code, cinnabar_edge_api::rejection::RejectionCode::NotPermitted, "other machines are asked");
}

#[tokio::test]
async fn holders_are_those_whose_attributes_satisfy_in_the_generation_of_the_policy_key() {
    let (mut node, second) = (Node::new(), SecondGeneration::new());
    let us: &[(&str, &str)] = &[("country", "US")];
    node.arrives(Prepared, &second);
    node.world.issue("fra-1", "fra", &[(1, DE), (2, us)]);
    node.world.issue("iad-1", "iad", &[(1, us), (2, DE)]);
    for (arrival, holder) in [(Switch, "fra"), (Wrapped, "iad")] {
        node.arrives(arrival, &second);
        let holders = node.record_index.holders(&view(&node.record_index, &node.cert));
        assert_eq!(holders.data_centers.keys().map(ToString::to_string).collect::<Vec<_>>(), [holder]);
    }
}

#[tokio::test]
async fn an_attribute_key_and_the_record_about_it_arrive_in_any_order() {
    let more: &[(&str, &str)] = &[("country", "DE"), ("tier", "high")];
    for record_first in [true, false] {
        let mut node = Node::new();
        let attributes = Attributes::new(more.iter().copied()).unwrap();
        let key = |secret: &SystemSecretKey| secret.keygen(&mut rng(), &attributes).unwrap();
        let (first, again) = (key(&node.world.secret), key(&node.world.secret));
        if record_first {
            node.world.issue("fra-1", "fra", &[(1, more)]);
            node.record_index.catch_up();
            node.signs().await.unwrap();
        }
        // Twice, because the same request may be repeated.
        for key in [first, again] {
            node.machine.take(BTreeMap::from([(generation(1), key)]));
            node.signs().await.unwrap();
        }
        node.world.issue("fra-1", "fra", &[(1, more)]);
        node.record_index.catch_up();
        let me = node.record_index.machine(node.record_index.me()).unwrap();
        node.machine.forget_earlier(&me);
        assert_eq!(node.machine.usable(generation(1), &me).unwrap().attributes(), &attributes);
        node.signs().await.unwrap();
    }
}

#[tokio::test]
async fn a_policy_key_of_a_destroyed_generation_is_not_used() {
    let (mut node, second) = (Node::new(), SecondGeneration::new());
    for arrival in [Prepared, Record, Key, Switch] {
        node.arrives(arrival, &second);
    }
    node.signs().await.unwrap();
    // The ciphertext and the attribute key still exist: only the state prevents their use.
    node.world.set_states(&[(1, State::Destroyed)]);
    node.record_index.catch_up();
    assert_eq!(node.signs().await, Err(KeyUnavailable::NoKey));
}
