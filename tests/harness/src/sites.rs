//! Data centers of the demonstration and of benchmarks, and the distances between them.

use cinnabar_authority_api::Coordinates;
use cinnabar_authority_api::place::round_trip_ms;

/// A data center.
pub struct Site {
    /// Its name: the code of the nearest airport.
    pub id: &'static str,
    /// City, for output.
    pub city: &'static str,
    /// Country code, ISO 3166-1.
    pub country: &'static str,
    /// Its region in addition to EU, which follows from the country.
    pub region: &'static str,
    /// Its position.
    pub place: Coordinates,
}

const fn site(
    id: &'static str,
    city: &'static str,
    country: &'static str,
    region: &'static str,
    latitude: f64,
    longitude: f64,
) -> Site {
    Site { id, city, country, region, place: Coordinates { latitude, longitude } }
}

/// All data centers.
pub const SITES: [Site; 9] = [
    site("iad", "Washington", "US", "ENAM", 38.94, -77.46),
    site("gru", "São Paulo", "BR", "SAM", -23.43, -46.47),
    site("lhr", "London", "GB", "WEUR", 51.47, -0.45),
    site("cdg", "Paris", "FR", "WEUR", 49.01, 2.55),
    site("fra", "Frankfurt", "DE", "WEUR", 50.03, 8.56),
    site("ams", "Amsterdam", "NL", "WEUR", 52.31, 4.76),
    site("mad", "Madrid", "ES", "WEUR", 40.47, -3.56),
    site("nrt", "Tokyo", "JP", "APAC", 35.77, 140.39),
    site("syd", "Sydney", "AU", "OC", -33.95, 151.18),
];

/// Estimated round trip between two names of [`SITES`], in microseconds.
///
/// # Panics
/// If a name is not in the list.
pub fn round_trip_us(a: &str, b: &str) -> u32 {
    let site = |id: &str| SITES.iter().find(|site| site.id == id).unwrap_or_else(|| panic!("no data center {id}"));
    (round_trip_ms(site(a).place.kilometres_to(site(b).place)) * 1e3).round() as u32
}

/// The inventory of data centers and machines, in an operator's format.
pub fn inventory() -> String {
    let entry = |site: &Site| {
        let Site { id, city, country, region, place: Coordinates { latitude, longitude } } = site;
        let tier = if *id == "mad" { "highest" } else { "standard" };
        format!(
            "# {city}\n[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\n\
             place = {{ latitude = {latitude:.2}, longitude = {longitude:.2} }}\n\
             attributes = {{ region = [\"{region}\"], tier = \"{tier}\" }}\n\
             [[machine]]\nid = \"{id}-1\"\ndata_center = \"{id}\"\n\n"
        )
    };
    SITES.iter().map(entry).collect()
}
