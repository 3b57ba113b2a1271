//! Places on the globe, and an estimate of the round trip between two of them.
//!
//! The previews of the authority, the demonstration and the simulator all estimate with [`round_trip_ms`], so that they
//! can check each other's predictions. Source of the line: round trips between cities, measured over the public
//! Internet.

use serde::{Deserialize, Serialize};

/// Mean radius of the earth, in km.
const EARTH_KM: f64 = 6_371.0;
/// Below this distance, in km, two places share a region's network.
const NEAR_KM: f64 = 1_000.0;
/// Round trip at no distance and per km, in ms: light in fibre over the usual detour.
const NEAR_MS: (f64, f64) = (0.3, 0.0157);
/// The same from [`NEAR_KM`] on.
const FAR_MS: (f64, f64) = (13.4, 0.01726);

/// A place on the globe, in degrees.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Coordinates {
    /// -90 to 90.
    pub latitude: f64,
    /// -180 to 180.
    pub longitude: f64,
}

impl Coordinates {
    /// Is it on the globe?
    pub fn is_valid(self) -> bool {
        self.latitude.abs() <= 90.0 && self.longitude.abs() <= 180.0
    }

    /// Kilometres to another place, along the great circle.
    pub fn kilometres_to(self, other: Self) -> f64 {
        kilometres(Point::from(self).apart(other.into()))
    }
}

/// A place on a globe of radius 1. Of two places, the nearer one along the globe is also the nearer one through it: the
/// nearest of hundreds is found without a sine for each.
#[derive(Debug, Clone, Copy)]
pub struct Point([f64; 3]);

impl From<Coordinates> for Point {
    fn from(place: Coordinates) -> Self {
        let ((sin_phi, cos_phi), lambda) = (place.latitude.to_radians().sin_cos(), place.longitude.to_radians());
        Self([cos_phi * lambda.cos(), cos_phi * lambda.sin(), sin_phi])
    }
}

impl Point {
    /// Square of the straight line through the globe, in radii.
    pub fn apart(self, other: Self) -> f64 {
        self.0.iter().zip(other.0).map(|(a, b)| (a - b).powi(2)).sum()
    }
}

/// Kilometres along the great circle, from [`Point::apart`].
pub fn kilometres(apart: f64) -> f64 {
    2.0 * EARTH_KM * (apart.sqrt() / 2.0).clamp(0.0, 1.0).asin()
}

/// Estimated round trip over that many kilometres, in ms. It grows with the distance.
pub fn round_trip_ms(kilometres: f64) -> f64 {
    let (base, per_km) = if kilometres < NEAR_KM { NEAR_MS } else { FAR_MS };
    base + per_km * kilometres
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_and_round_trips_are_those_of_the_globe() {
        let [fra, ams, iad, nrt, syd] = [(50.1, 8.7), (52.4, 4.9), (38.94, -77.46), (35.77, 140.39), (-33.9, 151.2)]
            .map(|(latitude, longitude)| Coordinates { latitude, longitude });
        for (from, to, km) in [(fra, syd, 16_500.0), (iad, nrt, 10_870.0), (fra, ams, 365.0), (fra, fra, 0.0)] {
            let found = from.kilometres_to(to);
            assert!((found - km).abs() <= km / 100.0, "{from:?} to {to:?}: {found} km");
        }
        assert!(round_trip_ms(fra.kilometres_to(ams)) < 7.0);
        assert!((round_trip_ms(0.0) - 0.3).abs() < 1e-9);
        assert!((round_trip_ms(fra.kilometres_to(syd)) - 298.0).abs() < 3.0);
        // Also where one line takes over from the other.
        assert!(round_trip_ms(NEAR_KM - 0.1) < round_trip_ms(NEAR_KM));
    }

    #[test]
    fn coordinates_out_of_range_are_detected() {
        let place = |latitude, longitude| Coordinates { latitude, longitude };
        assert!(place(-90.0, 180.0).is_valid());
        for wrong in [place(90.1, 0.0), place(0.0, -180.1), place(f64::NAN, 0.0)] {
            assert!(!wrong.is_valid(), "{wrong:?}");
        }
    }
}
