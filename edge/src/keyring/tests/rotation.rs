//! Handshakes while one generation replaces another.

use cinnabar_abe::{Attributes, SystemSecretKey};
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{PolicyCiphertext, State};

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

/// The second generation, and the data under it.
struct SecondGeneration {
    system: LaterGeneration,
    ciphertext: PolicyCiphertext,
    key: AttributeKey,
}

impl SecondGeneration {
    fn of(node: &Node) -> Self {
        let system = LaterGeneration::new(2);
        Self { ciphertext: system.encrypt(POLICY, &node.policy), key: system.key("DE"), system }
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
    Sealed,
    Record,
    Key,
    Switch,
}

use Arrival::{Key, Prepared, Record, Sealed, Switch};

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
            Sealed => drop(self.world.store.put(second.ciphertext.clone())),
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
        self.keyring.prove(&self.record_index.watch()).await;
        self.keyring.proven_generation()
    }

    fn end_first(&mut self) {
        self.world.set_states(&[(1, State::Destroyed)]);
        let name = self.policy.0;
        self.world.store.end::<PolicyCiphertext>(RecordKey::PolicyCiphertext(name.id.0, name.version, generation(1)));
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
async fn no_handshake_fails_in_whatever_order_ciphertexts_keys_and_states_arrive() {
    let first = Node::new();
    let second = SecondGeneration::of(&first);
    let place = |order: &[Arrival], arrival| order.iter().position(|other| *other == arrival);
    let all = orders(&[Prepared, Sealed, Record, Key, Switch]);
    // The authority prepares a generation before it is active.
    let possible: Vec<_> = all.iter().filter(|order| place(order, Prepared) < place(order, Switch)).collect();
    assert_eq!(possible.len(), 60);
    for order in possible {
        let mut node = first.copy();
        node.signs().await.unwrap();
        assert_eq!(node.prove().await, 1);
        for arrival in order {
            node.arrives(*arrival, &second);
            node.signs().await.unwrap_or_else(|error| panic!("{order:?} after {arrival:?}: {error}"));
            node.keyring.open_all().await;
        }
        assert_eq!(node.prove().await, 2, "{order:?}");
        node.end_first();
        node.signs().await.unwrap_or_else(|error| panic!("{order:?} at the end: {error}"));
    }
}

#[tokio::test]
async fn a_generation_is_proven_once_every_policy_key_was_opened_with_only_its_key() {
    let mut node = Node::new();
    let second = SecondGeneration::of(&node);
    let other = node.world.policy("not country: US");
    node.record_index.catch_up();
    assert_eq!((node.prove().await, node.keyring.decryptions()), (1, 2), "nothing is opened twice");
    for arrival in [Prepared, Sealed, Record, Key, Switch] {
        node.arrives(arrival, &second);
    }
    // One ciphertext is missing: if the first generation were destroyed now, its key would be lost.
    assert_eq!((node.prove().await, node.keyring.unproven()), (1, 1));
    assert_eq!(node.keyring.open_policies(), 2, "nothing is closed before it is open again");
    let before = node.keyring.decryptions();
    node.signs().await.unwrap();
    assert_eq!(node.keyring.decryptions(), before, "no handshake waits for one");
    node.world.store.put(second.system.encrypt("not country: US", &other));
    node.record_index.catch_up();
    assert_eq!((node.prove().await, node.keyring.unproven()), (2, 0));
    assert_eq!(node.keyring.decryptions(), before + 1);
}

#[tokio::test]
async fn without_a_key_of_the_new_generation_others_are_asked_and_nothing_is_proven() {
    let mut node = Node::new();
    let second = SecondGeneration::of(&node);
    for arrival in [Prepared, Switch] {
        node.arrives(arrival, &second);
    }
    assert_eq!(node.prove().await, 0);
    // A policy that was made since then is encrypted only for the new generation.
    let made = node.world.policy("country: DE or country: FR");
    let name = RecordKey::PolicyCiphertext(made.0.id.0, made.0.version, generation(1));
    node.world.store.end::<PolicyCiphertext>(name);
    node.world.store.put(second.system.encrypt("country: DE or country: FR", &made));
    let cert = node.world.cert("b.example", 2, &made);
    node.world.serve(&cert);
    node.record_index.catch_up();
    let refused = node.keyring.key(&view(&node.record_index, &cert)).await.unwrap_err();
    assert_eq!(refused, KeyUnavailable::NoCiphertext);
    let rejection = cinnabar_edge_api::Rejection::from(refused);
    assert_eq!(
        rejection.code,
        cinnabar_edge_api::rejection::RejectionCode::NotPermitted,
        "the router asks other machines"
    );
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
async fn an_old_attribute_key_opens_nothing_of_the_new_generation() {
    let node = Node::new();
    let (second, name) = (SecondGeneration::of(&node), &node.policy.0);
    let ciphertext = Ciphertext::from_bytes(&second.ciphertext.ciphertext).unwrap();
    let open = |key: &AttributeKey| PolicySecretKey::decrypt(key, &ciphertext, b"acme", &name.id.0, name.version.0);
    // Without any check of generations: only the encryption.
    assert!(open(&node.world.key("DE")).is_err());
    let opened = open(&second.key).unwrap();
    assert_eq!(opened.public_key().as_bytes(), node.policy.1.public_key().as_bytes());
}

#[tokio::test]
async fn a_key_opens_if_and_only_if_its_attributes_satisfy_and_its_generation_is_not_destroyed() {
    let first = Node::new();
    let second = SecondGeneration::of(&first);
    for (country, satisfies) in [("DE", true), ("US", false)] {
        let keys = [(1, first.world.key(country)), (2, second.system.key(country))];
        for states in
            [[State::Active, State::Prepared], [State::Retiring, State::Active], [State::Destroyed, State::Active]]
        {
            for held in [&[1][..], &[2], &[1, 2]] {
                let mut node = first.copy();
                node.arrives(Prepared, &second);
                node.arrives(Sealed, &second);
                let pairs: &[(&str, &str)] = &[("country", country)];
                node.world.issue("fra-1", "fra", &[(1, pairs), (2, pairs)]);
                if states[1] == State::Active {
                    node.arrives(Switch, &second);
                }
                // Its ciphertexts still exist: only the state prevents their use.
                node.world.set_states(&[(1, states[0])]);
                node.record_index.catch_up();
                let machine = MachineKeys::default();
                let given = keys.iter().filter(|(number, _)| held.contains(number));
                machine.take(given.map(|(number, key)| (generation(*number), again(key))).collect());
                machine.settle();
                let opened =
                    Keyring::new(node.record_index.clone(), machine).key(&view(&node.record_index, &node.cert)).await;
                let in_use = held.iter().any(|number| states[*number as usize - 1].decrypts());
                assert_eq!(opened.is_ok(), satisfies && in_use, "{country}, keys of {held:?}, {states:?}");
            }
        }
    }
}
