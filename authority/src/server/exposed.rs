//! The operators' list of keys that may be known to whoever has a lost machine or the system secret key.

use cinnabar_authority_api::http::ExposedKeys;
use cinnabar_authority_api::{MachineId, RecordKey};

use super::Request;
use super::answers::{Answer, Reply};
use super::machines::machine_ids;
use crate::limits::EXPOSED_PAGE_NAMES;
use crate::problem::{Code, Problem};
use crate::records::exposed::{Suspect, exposed};

/// `GET /v1/exposed_keys`: keys that may be known to the holder of the machines in the query, to a holder of the system
/// secret keys, or to anyone because of whom keys were replaced.
pub(super) async fn list(mut request: Request) -> Reply<ExposedKeys> {
    let (machines, all, after) =
        (request.query.take("machines"), request.query.flag("all")?, request.query.take("after"));
    request.query.finish()?;
    let after = after.map(|text| {
        let wrong = |_| Problem::new(Code::InvalidField, "The parameter `after` is not from an earlier response.");
        RecordKey::parse(text.as_bytes()).map_err(wrong)
    });
    let after = after.transpose()?;
    let inventory = request.api.policies().inventory();
    let record_index = request.api.uploads.publisher.record_index().read();
    let suspect = match (machines, all) {
        (Some(_), true) => {
            let detail = "Name machines, or ask for all keys; not both.";
            return Err(Problem::new(Code::ExclusiveFields, detail));
        }
        (None, true) => Suspect::System,
        (Some(names), false) => Suspect::Machines(machine_ids(names.split(','))?),
        (None, false) => Suspect::Rotations,
    };
    if let Suspect::Machines(machines) = &suspect {
        // A mistyped name must not look like a machine that could open nothing.
        let is_known = |id: &&MachineId| {
            record_index.machines().contains_key(*id)
                || record_index.revoked().contains_key(*id)
                || inventory.machine(id).is_some()
        };
        if let Some(unknown) = machines.iter().find(|id| !is_known(id)) {
            return Err(Problem::new(Code::MachineUnknown, format!("There is no machine {unknown}.")));
        }
    }
    Answer::ok(&exposed(&record_index, &suspect, after.as_ref(), EXPOSED_PAGE_NAMES))
}
