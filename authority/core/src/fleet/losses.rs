//! A policy in detail: the holder that each data center asks, and the effect of losing a holder or a country.
//!
//! Invariant: the routes are those of the [preview](super::preview). After a loss, only the data centers that asked a
//! lost holder choose again, so all losses together cost about two previews.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::DataCenterId;
use cinnabar_authority_api::http::{Details, Loss, SigningRoute};

use super::inventory::Inventory;
use super::preview::{RoundTrips, services};

/// A number, rounded to one decimal place.
pub fn tenths(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

/// The details if `holders` hold a key, among `all` data centers.
pub fn details<'a>(
    all: &BTreeSet<&'a DataCenterId>,
    holders: &BTreeSet<&'a DataCenterId>,
    inventory: &Inventory,
    measured: &RoundTrips,
) -> Details {
    let country = |id: &DataCenterId| inventory.data_centers.get(id).map(|center| center.country.as_str());
    let mut requesters: BTreeMap<&DataCenterId, Vec<&DataCenterId>> = BTreeMap::new();
    let mut routes = Vec::new();
    for (from, service) in services(&(all - holders), holders, inventory, measured) {
        requesters.entry(service.by).or_default().push(from);
        let (from, to) = (from.clone(), service.by.clone());
        routes.push(SigningRoute { from, to, ms: tenths(service.ms), measured: service.measured });
    }
    let loss = |kind: &str, name: &str, lost: &[&'a DataCenterId]| {
        let asked = lost.iter().filter_map(|id| requesters.get(id)).flatten().copied();
        let moved: BTreeSet<_> = asked.filter(|id| kind != "country" || country(id) != Some(name)).collect();
        let mut worst_ms = None;
        if !moved.is_empty() {
            let left = holders.iter().copied().filter(|id| !lost.contains(id)).collect();
            let waits = services(&moved, &left, inventory, measured);
            worst_ms = waits.values().map(|service| tenths(service.ms)).reduce(f64::max);
        }
        let (kind, name) = (kind.to_owned(), name.to_owned());
        Loss { kind, name, holders_left: holders.len() - lost.len(), moved: moved.len(), worst_ms }
    };
    let mut countries: BTreeMap<&str, Vec<&DataCenterId>> = BTreeMap::new();
    let mut losses = Vec::new();
    for &id in holders {
        losses.push(loss("data_center", id.as_str(), &[id]));
        if let Some(country) = country(id) {
            countries.entry(country).or_default().push(id);
        }
    }
    losses.extend(countries.iter().map(|(country, lost)| loss("country", country, lost)));
    Details { routes, losses }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::Schema;

    use super::*;

    #[test]
    fn a_loss_moves_the_data_centers_that_asked_a_lost_holder() {
        let centers = [("ams", "NL"), ("ber", "DE"), ("fra", "DE"), ("muc", "DE"), ("waw", "PL")];
        let text = centers.map(|(id, country)| format!("[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\n"));
        let inventory = Inventory::from_toml(&text.concat(), &Schema::default(), &"acme".parse().unwrap()).unwrap();
        let [ams, ber, fra, muc, waw] = centers.map(|(id, _)| id.parse::<DataCenterId>().unwrap());
        let row = |ms: [f64; 3]| [&ams, &ber, &fra].into_iter().cloned().zip(ms).collect();
        let measured = RoundTrips::from([(muc.clone(), row([14.0, 9.0, 6.0])), (waw.clone(), row([21.0, 8.0, 17.0]))]);
        let all = BTreeSet::from([&ams, &ber, &fra, &muc, &waw]);
        let found = details(&all, &[&ams, &ber, &fra].into(), &inventory, &measured);
        let routes: Vec<_> = found.routes.iter().map(|route| (&route.from, &route.to, route.ms)).collect();
        assert_eq!(routes, [(&muc, &fra, 6.0), (&waw, &ber, 8.0)]);
        let facts = |loss: &Loss| (loss.name.clone(), loss.holders_left, loss.moved, loss.worst_ms);
        // Munich is lost together with its country.
        let expected = [
            ("ams", 2, 0, None),
            ("ber", 2, 1, Some(17.0)),
            ("fra", 2, 1, Some(9.0)),
            ("DE", 1, 1, Some(21.0)),
            ("NL", 2, 0, None),
        ];
        let expected = expected.map(|(name, left, moved, ms)| (name.to_owned(), left, moved, ms));
        assert_eq!(found.losses.iter().map(facts).collect::<Vec<_>>(), expected);
        let only = details(&all, &[&fra].into(), &inventory, &measured);
        assert_eq!(facts(&only.losses[0]), ("fra".to_owned(), 0, 2, None));
    }
}
