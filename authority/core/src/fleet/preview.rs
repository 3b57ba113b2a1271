//! Preview of a policy: the holders of its keys, the failures that they survive, and the latency for new connections
//! elsewhere.
//!
//! Holders are counted by the attributes that live machines were *issued*, never by the inventory, so that the preview
//! matches the actual decryption. The wait is measured or estimated from coordinates; the answer states which. The
//! estimate is that of [`cinnabar_authority_api::place`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::http::{Holders, Latency, Preview, RegionWait, Survives, Wait};
use cinnabar_authority_api::place::{Point, kilometres, round_trip_ms};
use cinnabar_authority_api::records::RestrictedPlace;
use cinnabar_authority_api::schema::{REGION, compiled_label};
use cinnabar_authority_api::{DataCenterId, Generation, MachineId};

use crate::fleet::inventory::Inventory;
use crate::records::holders::Regions;
use crate::records::record_index::{MachineInfo, RecordIndex};

/// Measured round trips in ms, from a data center to others.
pub type RoundTrips = HashMap<DataCenterId, HashMap<DataCenterId, f64>>;

/// The data center that makes the signatures for new connections of another one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Service<'a> {
    /// The nearest holder; a holder uses itself.
    pub by: &'a DataCenterId,
    /// Round trip to it, in ms; 0 for a holder.
    pub ms: f64,
    /// Was the round trip measured?
    pub measured: bool,
}

/// The attributes of a machine that count while this generation is active: those of its key of this generation,
/// otherwise of its newest earlier key that can still decrypt. So a machine does not disappear from previews at a
/// switch, before it has its new key.
pub fn counted<'a>(
    record_index: &RecordIndex,
    machine: &'a MachineInfo,
    generation: Generation,
) -> Option<&'a Arc<Attributes>> {
    let opens = |held: &Generation| record_index.systems().get(held).is_some_and(|system| system.state.decrypts());
    let mut held = machine.issued.iter().rev().filter(|(held, _)| *held <= generation);
    held.find(|(held, _)| opens(held)).map(|(_, attributes)| attributes)
}

/// The attribute sets of live machines while a generation is active, each with its data centers.
pub fn live_sets(record_index: &RecordIndex, generation: Generation) -> Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)> {
    sets(record_index, generation, None, &BTreeSet::new())
}

/// As [`live_sets`], without the machines that their peers cannot reach, and without those that are in a restricted
/// place although their attributes do not show it.
pub fn holding_sets(
    record_index: &RecordIndex,
    generation: Generation,
    place: Option<&RestrictedPlace>,
) -> Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)> {
    sets(record_index, generation, place, record_index.unreachable())
}

fn sets(
    record_index: &RecordIndex,
    generation: Generation,
    place: Option<&RestrictedPlace>,
    without: &BTreeSet<MachineId>,
) -> Vec<(Arc<Attributes>, BTreeSet<DataCenterId>)> {
    let mut sets: HashMap<*const Attributes, (Arc<Attributes>, BTreeSet<DataCenterId>)> = HashMap::new();
    for (id, machine) in record_index.live().filter(|(id, _)| !without.contains(*id)) {
        if let Some(attributes) = counted(record_index, machine, generation) {
            if machine.is_in(id, place) && place.is_some_and(|place| place.allowed.is_satisfied_by(attributes)) {
                continue;
            }
            let entry = sets.entry(Arc::as_ptr(attributes)).or_insert_with(|| (attributes.clone(), BTreeSet::new()));
            if !entry.1.contains(&machine.data_center) {
                entry.1.insert(machine.data_center.clone());
            }
        }
    }
    sets.into_values().collect()
}

/// The regions of these machines.
pub fn regions(sets: &[(Arc<Attributes>, BTreeSet<DataCenterId>)]) -> Regions {
    let mut members = Regions::new();
    for (attributes, centers) in sets {
        for label in attributes.labels() {
            let region = label.strip_prefix(REGION).and_then(|rest| rest.strip_prefix('_')).map(str::to_owned);
            if let Some(region) = region.filter(|region| attributes.has(&compiled_label(REGION, region), "1")) {
                members.entry(region).or_default().extend(centers.iter().cloned());
            }
        }
    }
    members
}

/// Previews a compiled policy for live machines, given their [`regions`].
pub fn preview(
    policy: &Policy,
    sets: &[(Arc<Attributes>, BTreeSet<DataCenterId>)],
    regions: &Regions,
    inventory: &Inventory,
    measured: &RoundTrips,
) -> Preview {
    let all: BTreeSet<&DataCenterId> = sets.iter().flat_map(|(_, centers)| centers).collect();
    let satisfied = sets.iter().filter(|(attributes, _)| policy.is_satisfied_by(attributes));
    let holders: BTreeSet<&DataCenterId> = satisfied.flat_map(|(_, centers)| centers).collect();
    let country = |id: &&DataCenterId| inventory.data_centers.get(*id).map(|center| center.country.clone());
    let countries: BTreeSet<String> = holders.iter().filter_map(country).collect();
    let survives = Survives { any_one_data_center: holders.len() > 1, any_one_country: countries.len() > 1 };
    Preview {
        latency: latency(regions, &all, &holders, inventory, measured),
        holders: Holders {
            count: holders.len(),
            of: all.len(),
            countries: countries.into_iter().collect(),
            data_centers: holders.into_iter().cloned().collect(),
        },
        survives,
    }
}

/// The latency for new connections if only these data centers hold a key.
pub fn latency(
    regions: &Regions,
    all: &BTreeSet<&DataCenterId>,
    holders: &BTreeSet<&DataCenterId>,
    inventory: &Inventory,
    measured: &RoundTrips,
) -> Latency {
    let services = services(all, holders, inventory, measured);
    let wait = |quantiles: Quantiles| Some(Wait { p50: quantiles.at(50)?, p95: quantiles.at(95)? });
    let regions = regions.iter().filter_map(|(region, centers)| {
        let waits = centers.iter().filter_map(|id| services.get(id));
        let extra_ms = wait(Quantiles::new(waits.map(|service| (service.ms, 1))))?;
        let local = centers.iter().filter(|id| holders.contains(id)).count();
        Some(RegionWait { region: region.clone(), local, of: centers.len(), extra_ms })
    });
    let all_measured = services.values().all(|service| service.measured);
    Latency {
        basis: if all_measured && services.len() > holders.len() { "measured" } else { "estimated" }.to_owned(),
        regions: regions.collect(),
        global: wait(Quantiles::new(services.values().map(|service| (service.ms, 1)))),
        unknown: all.len() - services.len(),
    }
}

/// The data center that signs for each of these while `holders` hold the key. Data centers without coordinates and
/// reports are left out.
pub fn services<'a>(
    all: &BTreeSet<&'a DataCenterId>,
    holders: &BTreeSet<&'a DataCenterId>,
    inventory: &Inventory,
    measured: &RoundTrips,
) -> BTreeMap<&'a DataCenterId, Service<'a>> {
    let point = |id: &DataCenterId| inventory.data_centers.get(id)?.place.map(Point::from);
    let holding: Vec<(&DataCenterId, Option<Point>)> = holders.iter().map(|id| (*id, point(id))).collect();
    let service = |id: &'a DataCenterId| match holders.contains(id) {
        true => Some(Service { by: id, ms: 0.0, measured: true }),
        false => nearest(point(id), measured.get(id), &holding),
    };
    all.iter().filter_map(|&id| Some((id, service(id)?))).collect()
}

/// The nearest of these data centers; none if no distance is known.
fn nearest<'a>(
    from: Option<Point>,
    measured: Option<&HashMap<DataCenterId, f64>>,
    holding: &[(&'a DataCenterId, Option<Point>)],
) -> Option<Service<'a>> {
    let (mut known, mut apart) = (None, None);
    let closer = |best: &mut Option<(&'a DataCenterId, f64)>, id: &'a DataCenterId, distance: f64| {
        if best.is_none_or(|(_, least)| distance < least) {
            *best = Some((id, distance));
        }
    };
    for &(id, to) in holding {
        match (measured.and_then(|row| row.get(id)), from, to) {
            (Some(ms), ..) => closer(&mut known, id, *ms),
            (None, Some(from), Some(to)) => closer(&mut apart, id, from.apart(to)),
            _ => {}
        }
    }
    let known = known.map(|(by, ms)| Service { by, ms, measured: true });
    let guess = apart.map(|(by, apart)| Service { by, ms: round_trip_ms(kilometres(apart)), measured: false });
    // If both are equal, the measured one is preferred.
    known.into_iter().chain(guess).min_by(|one, other| one.ms.total_cmp(&other.ms))
}

/// Waits in ascending order, each with the number of those that wait so long.
#[derive(Debug, Clone)]
pub struct Quantiles(Vec<(f64, u64)>);

impl Quantiles {
    /// Sorts waits in ms.
    pub fn new(waits: impl Iterator<Item = (f64, u64)>) -> Self {
        let mut waits: Vec<(f64, u64)> = waits.collect();
        waits.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        Self(waits)
    }

    /// The smallest wait that this percentage of all waits does not exceed, rounded to a tenth of a millisecond; none
    /// if nobody waits.
    pub fn at(&self, hundredths: u64) -> Option<f64> {
        let all: u64 = self.0.iter().map(|(_, count)| count).sum();
        let mut reached = 0;
        let found = self.0.iter().find(|(_, count)| {
            reached += count;
            reached > 0 && reached * 100 >= all * hundredths
        });
        found.map(|(ms, _)| (ms * 10.0).round() / 10.0)
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::Coordinates;

    use super::*;

    #[test]
    fn a_measured_round_trip_replaces_the_estimate() {
        let [fra, ams, syd] = [(50.1, 8.7), (52.4, 4.9), (-33.9, 151.2)]
            .map(|(latitude, longitude)| Point::from(Coordinates { latitude, longitude }));
        let ids = ["ams", "syd"].map(|id| id.parse::<DataCenterId>().unwrap());
        let holding = [(&ids[0], Some(ams)), (&ids[1], Some(syd))];
        let row = |ms: f64| HashMap::from([(ids[1].clone(), ms)]);
        let found = nearest(Some(fra), Some(&row(1.0)), &holding);
        assert_eq!(found, Some(Service { by: &ids[1], ms: 1.0, measured: true }));
        // A nearer data center without a measurement still has its estimate.
        let found = nearest(Some(fra), Some(&row(290.0)), &holding).unwrap();
        assert!(found.by == &ids[0] && found.ms < 7.0 && !found.measured);
        assert_eq!(nearest(None, None, &holding), None);
    }

    #[test]
    fn quantiles_are_observed_values() {
        let one_each = |waits: &[f64]| Quantiles::new(waits.iter().map(|ms| (*ms, 1)));
        assert_eq!(one_each(&[]).at(50), None);
        assert_eq!((one_each(&[5.0]).at(50), one_each(&[5.0]).at(95)), (Some(5.0), Some(5.0)));
        let hundred: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        assert_eq!((one_each(&hundred).at(50), one_each(&hundred).at(95)), (Some(50.0), Some(95.0)));
        // Nine of ten wait 1 ms; an entry with the count 0 is ignored.
        let weighted = Quantiles::new([(0.0, 0), (1.0, 9), (80.0, 1)].into_iter());
        assert_eq!([50, 90, 91, 100].map(|share| weighted.at(share)), [Some(1.0), Some(1.0), Some(80.0), Some(80.0)]);
    }
}
