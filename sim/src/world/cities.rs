//! Cities with a data center: the built-in table, or a file of the same form.

use std::collections::BTreeSet;

use anyhow::bail;
use cinnabar_authority::fleet::preview::RoundTrips;
use cinnabar_authority_api::place::round_trip_ms;
use cinnabar_authority_api::schema::is_country;
use cinnabar_authority_api::{Coordinates, DataCenterId};

use super::{countries, table};

/// Longest round trip that a file may state, in ms.
const ROUND_TRIP_MS_MAX: f64 = 10_000.0;

/// A city with a data center.
#[derive(Debug, Clone)]
pub struct City {
    /// Its data center: the airport's code of IATA in lower case.
    pub id: DataCenterId,
    /// Its name.
    pub name: String,
    /// ISO 3166-1 alpha-2.
    pub country: String,
    /// The region as policies name it, other than EU, which follows from the country.
    pub region: &'static str,
    /// Its position.
    pub place: Coordinates,
}

impl City {
    /// Estimated round trip to another city, in ms.
    pub fn round_trip_ms(&self, other: &Self) -> f64 {
        round_trip_ms(self.place.kilometres_to(other.place))
    }
}

/// The built-in cities, by code.
pub fn built_in() -> Vec<City> {
    read(include_str!("cities.csv"), "the built-in cities").expect("a test reads the whole table")
}

/// Reads cities: the columns `iata`, `city`, `country`, `lat` and `lon`. `source` names the table in errors.
///
/// # Errors
/// The first fault, with its line and column.
pub fn read(text: &str, source: &str) -> anyhow::Result<Vec<City>> {
    let (mut cities, mut seen) = (Vec::new(), BTreeSet::new());
    table::rows(text, source, ["iata", "city", "country", "lat", "lon"], |[iata, name, country, lat, lon]| {
        let id: DataCenterId = iata.read("a code of letters and digits", |text| text.to_lowercase().parse().ok())?;
        if !seen.insert(id.clone()) {
            return Err(iata.refused(&format!("`{}` is there twice", iata.text)));
        }
        let place = Coordinates { latitude: lat.number(-90.0, 90.0)?, longitude: lon.number(-180.0, 180.0)? };
        let region = |code: &str| countries::region(code, place.longitude).filter(|_| is_country(code));
        let region = country.read("a country of ISO 3166-1, such as `DE`", region)?;
        cities.push(City { id, name: name.text.to_owned(), country: country.text.to_owned(), region, place });
        Ok(())
    })?;
    if cities.is_empty() {
        bail!("{source}: there is no data center in it");
    }
    Ok(cities)
}

/// Reads round trips, the same in both directions: the columns `from`, `to` and `min_ms`. Pairs with data centers that
/// are not `known` are left out.
///
/// # Errors
/// The first fault, with its line and column.
pub fn read_round_trips(text: &str, source: &str, known: &BTreeSet<DataCenterId>) -> anyhow::Result<RoundTrips> {
    let mut found = RoundTrips::new();
    table::rows(text, source, ["from", "to", "min_ms"], |[from, to, ms]| {
        let end = |cell: table::Cell<'_>| {
            cell.read("a code of letters and digits", |text| text.to_lowercase().parse::<DataCenterId>().ok())
        };
        let (from, to, ms) = (end(from)?, end(to)?, ms.number(0.0, ROUND_TRIP_MS_MAX)?);
        if known.contains(&from) && known.contains(&to) {
            found.entry(from.clone()).or_default().insert(to.clone(), ms);
            found.entry(to).or_default().insert(from, ms);
        }
        Ok(())
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_cities_cover_the_world() {
        let cities = built_in();
        assert!(cities.len() >= 120, "{} cities", cities.len());
        let countries: BTreeSet<&str> = cities.iter().map(|city| city.country.as_str()).collect();
        let users: u64 = countries.iter().map(|country| countries::users(country)).sum();
        assert!(users * 10 > countries::users_of_the_world() * 9, "{users} thousand users");
        let city = |id: &str| cities.iter().find(|city| city.id.as_str() == id).unwrap();
        assert_eq!((city("nrt").region, city("sfo").region, city("gru").region), ("APAC", "WNAM", "SAM"));
        assert!((city("fra").round_trip_ms(city("syd")) - 298.0).abs() < 3.0);
        // A city on a wrong continent would be far from all others: every city has another within half a day's flight.
        for city in &cities {
            let others = cities.iter().filter(|other| other.id != city.id);
            let nearest = others.map(|other| city.place.kilometres_to(other.place)).min_by(f64::total_cmp).unwrap();
            assert!((20.0..4_000.0).contains(&nearest), "{}: {nearest} km to the next", city.name);
        }
    }

    #[test]
    fn the_demo_and_the_simulator_agree_on_city_coordinates() {
        let cities = built_in();
        for site in &cinnabar_harness::sites::SITES {
            let city = cities.iter().find(|city| city.id.as_str() == site.id).unwrap();
            assert_eq!((city.country.as_str(), city.region), (site.country, site.region), "{}", site.id);
            assert!(city.place.kilometres_to(site.place) < 10.0, "{}", site.id);
        }
    }

    #[test]
    fn faults_are_named_with_line_and_column() {
        let rest = "iata,city,country,lat,lon\nFRA,Frankfurt,DE,50.0,8.5\n";
        for (line, problem) in [
            ("FRA,Frankfurt,DE,50.0,8.5", "line 3, `iata`: `FRA` is there twice"),
            ("F-1,Frankfurt,DE,50.0,8.5", "line 3, `iata`: `F-1` is not a code"),
            ("AMS,Amsterdam,EU,52.3,4.8", "line 3, `country`: `EU` is not a country"),
            ("AMS,Amsterdam,NL,152.3,4.8", "line 3, `lat`: `152.3` is not a number from -90 to 90"),
            ("AMS,Amsterdam,NL,52.3,east", "line 3, `lon`: `east` is not a number"),
        ] {
            let refused = read(&format!("{rest}{line}\n"), "sites.csv").unwrap_err().to_string();
            assert!(refused.contains(problem), "{line}: {refused}");
        }
        assert!(read("iata,city,country,lat,lon\n", "sites.csv").is_err());
        let known = ["fra", "ams"].map(|id| id.parse().unwrap()).into();
        let refused = read_round_trips("from,to,min_ms\nFRA,AMS,-1\n", "rtt.csv", &known).unwrap_err().to_string();
        assert!(refused.contains("rtt.csv, line 2, `min_ms`: `-1` is not a number"), "{refused}");
        let trips = read_round_trips("from,to,min_ms\nFRA,AMS,7\nFRA,ORY,1\n", "rtt.csv", &known).unwrap();
        let [fra, ams] = ["fra", "ams"].map(|id| id.parse::<DataCenterId>().unwrap());
        assert_eq!((trips[&fra][&ams], trips[&ams][&fra], trips[&fra].len()), (7.0, 7.0, 1));
    }
}
