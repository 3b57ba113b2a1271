//! Policies in use and their holders, evaluated from records only.

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_authority_api::http::LostAccess;
use cinnabar_authority_api::records::{PolicyCiphertext, PolicyIdField, Revoked, State};
use cinnabar_authority_api::{Generation, PolicyKeyVersion};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;

use super::*;
use crate::machines::changes::changes;
use crate::machines::tests::{Fixture, cluster, generation, id, system, zone};

const EU: &str = "region: EU";

fn look(fixture: &Fixture, silent: &[&str]) -> Alarms {
    let silent = silent.iter().map(|name| id(name)).collect();
    let index = answering(&fixture.record_index, &silent);
    evaluate(&fixture.record_index, &silent, &index, &fixture.inventory)
}

/// Actual and expected number of holders of each weak policy.
fn weak(alarms: &Alarms) -> Vec<(usize, usize)> {
    alarms.policies.iter().map(|policy| (policy.holders, policy.least)).collect()
}

fn accept(fixture: &mut Fixture, policy: PolicyId, holders: u16) {
    fixture.put(Accepted { zone: zone(), policy: PolicyIdField(policy), holders, waits_ms: Vec::new() });
}

#[test]
fn a_policy_is_weak_below_its_zones_minimum_or_the_accepted_count() {
    // Frankfurt and Amsterdam are in the union; the zone wants three data centers.
    let mut fixture = Fixture::issued();
    let policy = fixture.put_key(1, EU);
    fixture.put_key(2, "");
    let alarms = look(&fixture, &[]);
    assert_eq!((weak(&alarms), alarms.below_minimum, alarms.without_holders), (vec![(2, 3)], 1, 0));
    assert_eq!((alarms.policies[0].keys, alarms.policies[0].canonical.as_str()), (2, EU));
    accept(&mut fixture, policy, 2);
    let alarms = look(&fixture, &[]);
    assert_eq!((weak(&alarms), alarms.below_minimum), (vec![], 1), "the customer has accepted two");
    assert!(alarms.lines().is_empty(), "{:?}", alarms.lines());
    let alarms = look(&fixture, &["fra-1", "fra-2", "ams-1"]);
    assert_eq!((weak(&alarms), alarms.silent), (vec![(1, 2)], 3));
    let alarms = look(&fixture, &["fra-1", "fra-2", "ams-1", "ams-2"]);
    assert_eq!((weak(&alarms), alarms.without_holders), (vec![(0, 2)], 1));
    assert!(alarms.lines()[0].contains("No data center holds `region: EU`"), "{:?}", alarms.lines());
}

#[test]
fn revoked_and_drained_machines_hold_nothing() {
    let mut fixture = Fixture::issued();
    let policy = fixture.put_key(1, EU);
    accept(&mut fixture, policy, 2);
    for name in ["fra-1", "fra-2"] {
        fixture.put(Revoked { id: id(name), at_ms: 1, reason: "lost".to_owned() });
    }
    assert_eq!(weak(&look(&fixture, &[])), [(1, 2)]);
    for name in ["ams-1", "ams-2"] {
        let mut record = fixture.record_index.machines()[&id(name)].record(&id(name));
        record.state = cinnabar_authority_api::records::MachineState::Draining;
        fixture.put(record);
    }
    assert_eq!(weak(&look(&fixture, &[])), [(0, 2)]);
}

#[test]
fn when_nobody_reports_it_is_the_authority_that_is_cut_off() {
    let mut fixture = Fixture::issued();
    fixture.put_key(1, "");
    let all: Vec<String> = fixture.inventory.machines().map(|(id, _)| id.to_string()).collect();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let alarms = look(&fixture, &all);
    assert_eq!((weak(&alarms), alarms.all_silent), (vec![], true));
    assert_eq!(alarms.lines(), ["No machine reports to the authority."]);
    assert_eq!(weak(&look(&fixture, &all[1..])), [(1, 3)]);
}

/// Encrypts the private half of a policy's key for a generation, as an upload does.
fn encrypt(fixture: &mut Fixture, id: PolicyId, version: PolicyKeyVersion, generation: Generation) {
    let policy = fixture.record_index.newest_policy(&id).unwrap().record.policy().unwrap();
    let random = &mut generator(&SystemRng).unwrap();
    let secret = PolicySecretKey::generate(random);
    let made = secret.encrypt(&system().0, random, &policy, cluster().as_str().as_bytes(), version.0).unwrap();
    let ciphertext = made.as_bytes().to_vec().into();
    fixture.put(PolicyCiphertext { id: PolicyIdField(id), version, generation, ciphertext });
}

#[test]
fn a_machines_keys_count_as_lost_until_the_policies_have_new_keys() {
    let mut fixture = Fixture::issued();
    let policy = fixture.put_key(1, EU);
    encrypt(&mut fixture, policy, PolicyKeyVersion::FIRST, Generation::FIRST);
    assert_eq!(look(&fixture, &[]).lost, LostAccess::default());
    // The Netherlands leave the region `EU`.
    let before = fixture.inventory.clone();
    fixture.change_inventory("[[data_center]]", "[regions]\nEU = [\"DE\"]\n[[data_center]]");
    let alarms = look(&fixture, &[]);
    assert_eq!((alarms.changed, alarms.unlisted, alarms.lost.policies), (2, 0, 1));
    assert_eq!(alarms.lost.rotation(), "cinnabar rotate start --because-of ams-1");
    assert!(alarms.lines().iter().any(|line| line.contains("--because-of ams-1")), "{:?}", alarms.lines());
    listed_before_it_is_taken(&fixture, &before);

    // A routine rotation gives the machines new keys; their earlier attributes still open the policy's old key.
    fixture.put_generation(2, State::Active);
    let machines: Vec<MachineId> = fixture.inventory.machines().map(|(id, _)| id.clone()).collect();
    for machine in machines {
        let issue = fixture.world().issue(&machine).unwrap();
        fixture.put(issue.record);
    }
    let alarms = look(&fixture, &[]);
    assert_eq!((alarms.changed, alarms.lost.policies), (0, 1));
    assert!(alarms.lost.because_of.iter().all(|machine| fixture.world().loses_attributes(machine)));
    assert!(alarms.lines().iter().any(|line| line.contains("may not use any more")), "{:?}", alarms.lines());

    // The next version is encrypted only for the new generation.
    let (mut record, mut cert, mut secret) = fixture.key_records(1, EU);
    let second = PolicyKeyVersion::FIRST.next().unwrap();
    (record.version, cert.policy.version, secret.policy.version) = (second, second, second);
    fixture.put(record);
    encrypt(&mut fixture, policy, second, generation(2));
    fixture.put(cert);
    fixture.put(secret);
    assert_eq!(look(&fixture, &[]).lost, LostAccess::default());
}

fn listed_before_it_is_taken(fixture: &Fixture, before: &Inventory) {
    let record_index = &fixture.record_index;
    let (_, schema) = record_index.schema().unwrap();
    let [current, new] = [before, &fixture.inventory].map(|inventory| compare(record_index, schema, inventory));
    let listed = changes(record_index, &current, &new);
    let machines: Vec<String> = listed.machines.iter().map(ToString::to_string).collect();
    assert_eq!(machines, ["ams-1 (region_EU)", "ams-2 (region_EU)"]);
    let effects: Vec<(usize, usize)> = listed.effects.iter().map(|effect| (effect.before, effect.after)).collect();
    assert_eq!((effects, listed.certificates.len()), (vec![(2, 1)], 1));
    assert_eq!(changes(record_index, &new, &new), Default::default(), "what was confirmed is not listed again");
}
