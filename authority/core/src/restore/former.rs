//! Keys that were stored after a backup: the restored store has no trace of them, but machines may have opened them.
//!
//! Invariant: each gets a `former/` record from its line in the audit log. A policy key that the backup does not have
//! counts as open.

use cinnabar_abe::PolicyId;
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{FormerCert, FormerKey, PolicyRef};

use super::actions::Actions;
use crate::audit::Action;
use crate::records::former;
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

fn digest(text: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    hex::decode_to_slice(text, &mut bytes).ok().map(|()| bytes)
}

/// The key that an action stored. [`former::logged_leaf`] wrote the leaf.
fn subject(key: &RecordKey, action: &Action) -> Option<FormerKey> {
    let detail = |name: &str| action.details.get(name).map(String::as_str);
    Some(match key {
        RecordKey::Secret(_, name) => FormerKey::Secret(name.clone()),
        RecordKey::Request(_, id) => FormerKey::Request(id.clone(), digest(detail("key")?)?),
        RecordKey::Cert(_, id) => {
            let mut leaf = detail("leaf")?.splitn(4, ' ');
            FormerKey::Cert(Box::new(FormerCert {
                id: id.clone(),
                spki_sha256: digest(detail("key")?)?,
                leaf_sha256: digest(leaf.next()?)?,
                serial: leaf.next()?.to_owned(),
                not_after_s: leaf.next()?.parse().ok()?,
                issuer: leaf.next().unwrap_or_default().to_owned(),
                hostnames: detail("names")?.split(' ').filter_map(|name| name.parse().ok()).collect(),
                is_remote: detail("key_servers").is_some(),
                acme: None,
            }))
        }
        _ => return None,
    })
}

/// Plans the record of the key that one of [`Actions::stored`] stored, unless the backup has it under that policy.
pub fn plan(record_index: &RecordIndex, plan: &mut Plan, actions: &Actions, action: &Action) {
    let Ok(key) = RecordKey::parse(action.subject.as_bytes()) else { return };
    let (RecordKey::Cert(zone, _) | RecordKey::Request(zone, _) | RecordKey::Secret(zone, _)) = &key else { return };
    let id = action.details.get("policy_id").and_then(|text| digest(text)).map(PolicyId::from_bytes);
    let (Some(subject), Some(id)) = (subject(&key, action), id) else { return };
    let is_under = |policy: &PolicyRef| policy.id.0 == id;
    let is_in_backup = match &subject {
        FormerKey::Cert(cert) => {
            let same_key = record_index.stored_with_key(zone, cert.spki_sha256);
            same_key.iter().any(|info| info.leaf_sha256 == cert.leaf_sha256 && is_under(&info.policy))
        }
        FormerKey::Request(id, spki_sha256) => {
            let waiting = record_index.requests().waiting.get(&(zone.clone(), id.clone()));
            waiting.is_some_and(|info| info.spki_sha256 == *spki_sha256)
                || !record_index.stored_with_key(zone, *spki_sha256).is_empty()
        }
        FormerKey::Secret(_) | FormerKey::OldValue(_) => record_index.policy_of(&key).as_ref().is_some_and(is_under),
    };
    if is_in_backup {
        return;
    }
    let active = record_index.active_system().map(|system| system.generation);
    // Then the generation of its policy key is unknown.
    let is_rotated = record_index.rotations().current().is_some()
        || actions.issued.values().flat_map(|issued| issued.keys()).any(|issued| Some(*issued) > active);
    // The restored store may make a missing version again, in a later generation.
    let known = record_index.active_policy(&id).filter(|known| !is_rotated && Some(known.record.generation) == active);
    let policy = known.map_or(PolicyRef::ANY, |known| known.record.reference());
    former::keep(record_index, plan, zone, subject, former::history(record_index, policy, &[]), action.time_ms);
}
