//! A map of the world as SVG: the data centers that hold a key, and those that sign for the others.
//!
//! Colours: each of the busiest holders has its own colour, and so have the data centers that it signs for. The outline
//! of the land is made from Natural Earth's smallest map, which is in the public domain.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;

use cinnabar_authority::fleet::preview::Service;
use cinnabar_authority_api::{Coordinates, DataCenterId};

use super::network::Network;

/// Land as an SVG path, in half degrees of longitude and latitude.
const LAND: &str = include_str!("land.txt");
/// Pixels for a degree of longitude and of latitude: shapes are undistorted at 35 degrees.
const SCALE: (f64, f64) = (2.7, 3.3);
/// Longitude of the left edge, which crosses the least land, and latitude of the upper edge.
const CORNER: (f64, f64) = (-170.0, 77.0);
/// Pixels of the whole picture, and of the map in it.
const WIDTH: f64 = 972.0;
const HEIGHT: f64 = 500.0;
const MAP_HEIGHT: f64 = 440.0;
/// Colours that people with colour blindness can distinguish, too (Okabe and Ito, 2008).
const COLOURS: [&str; 7] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#b58900", "#56b4e9", "#7a4fbf"];
/// The colour of all other holders.
const OTHERS: &str = "#57606a";

/// The map has a light background even on a dark page.
const TEXT: &str = "style=\"fill:#24292f;font:13px sans-serif\"";

/// Position of a place on the picture.
fn position(place: Coordinates) -> (f64, f64) {
    let east = (place.longitude - CORNER.0).rem_euclid(360.0);
    (east * SCALE.0, (CORNER.1 - place.latitude) * SCALE.1)
}

/// Draws the data centers and their signers. `asked` has the holders that sign for others, the busiest first.
pub fn map(
    network: &Network,
    services: &BTreeMap<&DataCenterId, Service<'_>>,
    asked: &[(&DataCenterId, usize)],
) -> String {
    let colours: HashMap<&DataCenterId, &str> = asked.iter().map(|(id, _)| *id).zip(COLOURS).collect();
    let colour = |id: &DataCenterId| colours.get(id).copied().unwrap_or(OTHERS);
    let at = |id: &DataCenterId| network.inventory.data_centers.get(id)?.place.map(position);
    let (mut lines, mut dots, mut holders) = (String::new(), String::new(), String::new());
    for (id, service) in services {
        let (Some((x, y)), Some(to)) = (at(id), at(service.by)) else { continue };
        let (name, colour) = (escaped(&network.name(id)), colour(service.by));
        if *id == service.by {
            let dot = format!("<circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"4.5\" fill=\"{colour}\" stroke=\"#fff\">");
            let _ = writeln!(holders, "{dot}<title>{name} holds the key</title></circle>");
            continue;
        }
        let by = escaped(&network.name(service.by));
        let dot = format!("<circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"2.5\" fill=\"{colour}\">");
        let _ = writeln!(dots, "{dot}<title>{name}: signed in {by}, {:.0} ms</title></circle>", service.ms);
        let _ = writeln!(lines, "<path stroke=\"{colour}\" d=\"{}\"/>", line((x, y), to));
    }
    let (half_x, half_y) = (SCALE.0 / 2.0, SCALE.1 / 2.0);
    let (left, top) = (-CORNER.0 * SCALE.0, CORNER.1 * SCALE.1);
    format!(
        "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\">\n<rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"#f6f8fa\"/>\n\
         <path transform=\"matrix({half_x} 0 0 -{half_y} {left} {top})\" fill=\"#d5dce3\" d=\"{}\"/>\n\
         <g fill=\"none\" stroke-opacity=\"0.45\">\n{lines}</g>\n{dots}{holders}{}</svg>",
        LAND.replace('\n', ""),
        legend(network, services, asked)
    )
}

/// The map as a separate file.
pub fn file(map: &str) -> String {
    map.replacen("<svg ", "<svg xmlns=\"http://www.w3.org/2000/svg\" ", 1) + "\n"
}

/// A straight line, or two if the shorter way leaves the picture at one side and continues at the other.
fn line((x, y): (f64, f64), (to_x, to_y): (f64, f64)) -> String {
    let way = to_x - x;
    if way.abs() <= WIDTH / 2.0 {
        return format!("M{x:.0} {y:.0}L{to_x:.0} {to_y:.0}");
    }
    let around = -WIDTH.copysign(way);
    format!("M{x:.0} {y:.0}L{:.0} {to_y:.0}M{:.0} {y:.0}L{to_x:.0} {to_y:.0}", to_x + around, x - around)
}

/// Explains the dots and colours.
fn legend(
    network: &Network,
    services: &BTreeMap<&DataCenterId, Service<'_>>,
    asked: &[(&DataCenterId, usize)],
) -> String {
    let holders = services.iter().filter(|(id, service)| **id == service.by).count();
    let y = MAP_HEIGHT + 22.0;
    let mut out = format!(
        "<circle cx=\"18\" cy=\"{}\" r=\"4.5\" fill=\"{OTHERS}\"/><text {TEXT} x=\"30\" y=\"{y}\">holds the key \
         ({holders})</text>\n<circle cx=\"178\" cy=\"{}\" r=\"2.5\" fill=\"{OTHERS}\"/><text {TEXT} x=\"188\" y=\"{y}\">has it signed \
         at the end of its line ({})</text>\n",
        y - 4.5,
        y - 4.5,
        services.len() - holders
    );
    let y = y + 24.0;
    let width = (WIDTH - 24.0) / COLOURS.len() as f64;
    for (n, ((id, count), colour)) in asked.iter().zip(COLOURS).enumerate() {
        let x = 12.0 + width * n as f64;
        let name = escaped(network.name(id).split(" (").next().unwrap_or_default());
        let _ = writeln!(
            out,
            "<rect x=\"{x:.0}\" y=\"{}\" width=\"12\" height=\"12\" rx=\"2\" fill=\"{colour}\"/><text {TEXT} x=\"{:.0}\" \
             y=\"{y}\">{name} ({count})</text>",
            y - 11.0,
            x + 18.0
        );
    }
    out
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinates_are_projected_correctly() {
        let (x, y) = position(Coordinates { latitude: 0.0, longitude: 0.0 });
        assert!((x - 459.0).abs() < 0.1 && (y - 254.1).abs() < 0.1);
        // Fiji is at the right edge, Alaska at the left one.
        assert!(position(Coordinates { latitude: -18.0, longitude: 178.6 }).0 > 900.0);
        assert!(position(Coordinates { latitude: 61.0, longitude: -150.0 }).0 < 100.0);
    }

    #[test]
    fn a_line_takes_the_shorter_way() {
        assert_eq!(line((100.0, 10.0), (200.0, 20.0)), "M100 10L200 20");
        assert_eq!(line((950.0, 10.0), (20.0, 20.0)), "M950 10L992 20M-22 10L20 20");
        assert_eq!(line((20.0, 20.0), (950.0, 10.0)), "M20 20L-22 10M992 20L950 10");
    }
}
