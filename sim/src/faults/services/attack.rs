//! Attacks on policies' keys with the attribute keys of machines that do not satisfy the policies.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use cinnabar_abe::{AttributeKey, Ciphertext};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::PolicyCiphertext;
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_harness::intruder;
use cinnabar_harness::random::Random;

use super::moment::Attack;
use super::places::Topology;
use super::records::Records;

/// Attacks in one history: each takes some twenty pairings.
const ATTACKS: usize = 2;
/// Most conditions of a policy that is attacked: each doubles the choices.
const CONDITIONS_MAX: usize = 4;

/// The attribute keys of a machine.
pub type Keys = BTreeMap<Generation, Arc<AttributeKey>>;

/// Tries some attacks. The machine's place decides what it may open, not the system's records.
pub fn attack(records: &Records, places: &Topology, machines: &[(&str, Keys)], random: &mut Random) -> Vec<Attack> {
    let ciphertexts = records.all().filter_map(|(_, record)| match record {
        AnyContent::PolicyCiphertext(one) => Some((one, Ciphertext::from_bytes(&one.ciphertext).ok()?)),
        _ => None,
    });
    let ciphertexts: Vec<(&PolicyCiphertext, Ciphertext)> = ciphertexts.collect();
    let mut chances = Vec::new();
    for (machine, keys) in machines {
        for (record, ciphertext) in &ciphertexts {
            let (policy, key) = (ciphertext.policy(), keys.get(&record.generation));
            if let Some(key) = key
                && policy.conditions() <= CONDITIONS_MAX
                && !places.satisfies(machine, policy)
            {
                chances.push((*machine, key, ciphertext));
            }
        }
    }
    // Policies of many conditions first: gates are where a share can leak.
    chances.sort_by_key(|(.., ciphertext)| Reverse(ciphertext.policy().conditions()));
    chances.truncate(2 * ATTACKS);
    let mut attacks = Vec::new();
    while attacks.len() < ATTACKS && !chances.is_empty() {
        let (machine, key, ciphertext) = chances.swap_remove(random.below(chances.len()));
        let (opened, _) = intruder::attack(key, ciphertext).expect("it has few conditions");
        attacks.push(Attack { machine: machine.to_owned(), policy: ciphertext.policy().to_string(), opened });
    }
    attacks
}
