//! Steps that a seed determines for histories with an authority and edge nodes: their number, their requests and their
//! faults.
//!
//! Hosts are numbered after those of the store and its clients: first the authority, then the edge nodes.

use cinnabar_harness::random::Random;
use serde::{Deserialize, Serialize};

use super::places::{EDGES_MAX, POLICIES};
use crate::faults::input::{ACTIVE_MS, Action as Any, Config, Step};
use crate::faults::network::HostId;

/// Names that certificates serve.
pub const NAMES: usize = 6;
/// Mean time between two signature requests of services.
const SIGN_INTERVAL_MS: u64 = 250;
/// Number of old records that an attacker restores, in a history with such attacks.
const ATTACKS: usize = 4;
/// Steps of the authority's work before and after which it may end (`authority/key-storage/src/failpoint.rs`).
const POINTS: [&str; 11] = [
    "start",
    "write public key",
    "write secret key",
    "issue",
    "switch",
    "renew",
    "wrap",
    "destroy",
    "end ciphertexts",
    "remove secret key",
    "finish",
];

/// One step of a history that concerns the authority or the edge nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// A customer stores a certificate for a name, under a policy.
    Upload { name: usize, policy: usize },
    /// A customer replaces the newest certificate of a name, with a new key.
    Replace { name: usize, policy: usize },
    /// A service of an edge node's machine requests a signature.
    Sign { edge: usize, name: usize },
    /// Somebody with the certificate of one machine requests a signature from another one.
    Ask { from: usize, of: usize, name: usize },
    /// An operator starts a rotation.
    Rotate,
    /// An operator revokes a machine, and starts a rotation because of it.
    Revoke { edge: usize },
    /// An operator continues the rotation without a machine.
    Exclude { edge: usize },
    /// An attacker with write access to the store restores an old record of a machine, or of a generation, for a while.
    PutBack { of_machine: bool, pick: usize },
    /// The authority's process ends when it reaches this point of its work.
    EndAt { point: String },
    /// A host cannot reach any other host, and no other host can reach it.
    CutOff { host: HostId, ms: u64 },
}

impl Action {
    /// Is the step a fault, and not a request?
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::PutBack { .. } | Self::EndAt { .. } | Self::CutOff { .. })
    }
}

/// The shape of a system with an authority and edge nodes.
pub fn shape(config: Config, seed: u64) -> Config {
    let edges = 2 + Random::from_seed(seed ^ 0x6175_7468).below(EDGES_MAX - 1);
    // These services take much longer to simulate than copies.
    let (voters, spares, relays) = (config.voters.min(3), config.spares.min(1), config.relays.min(1));
    Config { edges, voters, spares, relays, copies: 0, ..config }
}

/// Steps of the authority and the edge nodes.
pub fn steps(config: &Config, seed: u64) -> Vec<Step> {
    if config.edges == 0 {
        return Vec::new();
    }
    let mut steps = Steps { random: Random::from_seed(seed ^ 0x7374_6570), config, steps: Vec::new() };
    steps.ask();
    steps.rotate();
    steps.attack();
    steps.harm();
    steps.steps
}

struct Steps<'a> {
    random: Random,
    config: &'a Config,
    steps: Vec<Step>,
}

impl Steps<'_> {
    fn put(&mut self, at_ms: u64, action: Action) {
        self.steps.push(Step { at_ms, action: Any::Service(action) });
    }

    fn at(&mut self) -> u64 {
        self.random.bits() % ACTIVE_MS
    }

    /// Requests of customers, services and thieves.
    fn ask(&mut self) {
        let edges = self.config.edges;
        for _ in 0..4 + self.random.below(6) {
            let (at_ms, name, policy) = (self.at(), self.random.below(NAMES), self.random.below(POLICIES.len()));
            self.put(at_ms, Action::Upload { name, policy });
            if self.random.chance(500) {
                // Two certificates for one name at the same time.
                let policy = self.random.below(POLICIES.len());
                self.put(at_ms, Action::Upload { name, policy });
            }
        }
        for _ in 0..2 + self.random.below(5) {
            let (at_ms, name, policy) = (self.at(), self.random.below(NAMES), self.random.below(POLICIES.len()));
            self.put(at_ms, Action::Replace { name, policy });
        }
        for _ in 0..ACTIVE_MS / SIGN_INTERVAL_MS {
            let (at_ms, edge, name) = (self.at(), self.random.below(edges), self.random.below(NAMES));
            self.put(at_ms, Action::Sign { edge, name });
        }
        for _ in 0..10 + self.random.below(10) {
            let (at_ms, from, name) = (self.at(), self.random.below(edges), self.random.below(NAMES));
            let of = (from + 1 + self.random.below(edges - 1)) % edges;
            self.put(at_ms, Action::Ask { from, of, name });
        }
    }

    /// One or two rotations.
    fn rotate(&mut self) {
        let first_ms = self.random.bits() % (ACTIVE_MS / 3);
        // Two machines always stay.
        let lost = self.random.below(self.config.edges);
        let action = if self.config.edges > 2 && self.random.chance(400) {
            Action::Revoke { edge: lost }
        } else {
            Action::Rotate
        };
        self.put(first_ms, action);
        if self.random.chance(300) {
            // One machine is cut off for a whole rotation.
            let edge = self.random.below(self.config.edges);
            let host = self.config.authorities().end + edge;
            self.put(first_ms + 1, Action::CutOff { host, ms: 25_000 });
            self.put(first_ms + 2_000, Action::Exclude { edge });
        }
        let second_ms = self.at() * 2 / 3;
        self.put(second_ms, Action::Rotate);
    }

    /// Old records are restored in one history of three, after some have been replaced.
    fn attack(&mut self) {
        if self.random.chance(667) {
            return;
        }
        for _ in 0..ATTACKS {
            let (at_ms, of_machine) = (ACTIVE_MS / 2 + self.at() / 2, self.random.chance(500));
            let pick = self.random.below(100);
            self.put(at_ms, Action::PutBack { of_machine, pick });
        }
    }

    fn harm(&mut self) {
        let authorities = self.config.authorities();
        for _ in 0..2 + self.random.below(3) {
            let (at_ms, ms) = (self.at(), 100 + self.random.bits() % 3_000);
            let place = if self.random.chance(500) { "before" } else { "after" };
            if self.random.chance(700) {
                let point = format!("{place} {}", self.random.pick(&POINTS));
                // Early, because the authority passes most of these points only once, during the first rotation.
                self.put(at_ms / 4, Action::EndAt { point });
            } else {
                // Some are off for longer than the lease lasts.
                let ms = if self.random.chance(400) { 10_000 + 4 * ms } else { ms };
                let host = authorities.start + self.random.below(authorities.len());
                self.steps.push(Step { at_ms, action: Any::Kill { host, ms } });
            }
        }
        for _ in 0..4 + self.random.below(5) {
            let (at_ms, ms) = (self.at(), 100 + self.random.bits() % 6_000);
            let host = authorities.start + self.random.below(self.config.services().len());
            let action = match self.random.below(9) {
                0 | 1 => Any::Service(Action::CutOff { host, ms }),
                2 if !authorities.contains(&host) => Any::PowerCut { host, ms },
                2 | 3 => Any::Kill { host, ms },
                4 => Any::Stop { host, ms },
                5 => Any::Delay { host, extra_ms: 50 + self.random.bits() % 400, ms },
                6 | 7 => {
                    // Also between an edge node and the authority, or the store.
                    let hosts = (0..self.config.nodes()).chain(self.config.services());
                    Any::Halves { left: hosts.filter(|_| self.random.chance(500)).collect(), ms }
                }
                _ => Any::Clock { host, by_ms: self.random.below(20_000) as i64 - 10_000, ms },
            };
            self.steps.push(Step { at_ms, action });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::input::Input;

    #[test]
    fn a_history_has_an_authority_and_edge_nodes_if_somebody_wants_them() {
        assert!((0..50).all(|seed| Input::of(seed).config.edges == 0));
        assert!((0..50).all(|seed| Input::with_authority(seed).config.edges >= 2));
    }

    #[test]
    fn a_crash_point_is_a_step_of_the_authority() {
        let sources = [
            "core/src/rotation.rs",
            "core/src/rotation/work.rs",
            "core/src/rotation/wrapping.rs",
            "core/src/machines.rs",
            "key-storage/src/directory/files.rs",
        ];
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../authority");
        let text: String = sources.iter().map(|file| std::fs::read_to_string(directory.join(file)).unwrap()).collect();
        for point in POINTS {
            assert!(text.contains(&format!("\"{point}\"")), "{point}");
        }
    }
}
