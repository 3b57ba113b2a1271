//! Random histories with thieves. `HISTORIES` is their number, `SEED` the first seed.
//!
//! Invariant: after every step, what a thief opens is reported as exposed for its machine, and nothing of it is safe.
//! The steps that were taken decide what is safe, never the authority's records.

use std::collections::BTreeSet;

use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::Generation;
use cinnabar_runtime::random::{SPLIT_MIX_STEP, split_mix};
use cinnabar_thief::{Names, Thief, check};
use serde_json::json;

use super::scene::{Backup, Scene, Site, TURNS};
use crate::server::tests::requests::pass;
use crate::server::tests::world::CENTERS;

/// A policy, and the data centers that satisfy it.
type Rule = (&'static str, &'static str);

/// Each is narrower than the one before.
const POLICIES: [Rule; 4] = [
    ("", "fra ams waw par iad bom"),
    ("region: EU", "fra ams waw par"),
    ("country: DE or country: FR", "fra par"),
    ("country: DE", "fra"),
];
const RESTRICTIONS: [Rule; 2] =
    [("not country: FR", "fra ams waw iad bom"), ("not country: DE", "ams waw par iad bom")];
/// Data centers in which things happen: mostly those that policies and restrictions distinguish.
const PLACES: [&str; 6] = ["fra", "fra", "par", "par", "ams", "iad"];
/// A secret that is stored everywhere, and never deleted.
const SECRET: &str = "secret/shop/one";
const STEPS: usize = 16;

/// A certificate that is stored.
#[derive(Clone)]
struct Live {
    site: Site,
    id: String,
    /// Index into [`POLICIES`].
    policy: usize,
}

/// A stolen machine.
struct Theft {
    machine: String,
    thief: Thief,
    /// Does the thief go on fetching keys with the machine's identity?
    uses_identity: bool,
    /// The newest generation of which it has a key.
    newest: Option<Generation>,
    /// Generation and data center of each attribute key that was issued before the machine's revocation.
    reach: BTreeSet<(Generation, &'static str)>,
    /// Was the restriction in force reported as finished before the theft?
    is_after_restriction: bool,
}

struct History {
    scene: Scene,
    random: u64,
    live: Vec<Live>,
    /// Each key with every generation that was active while it was stored, and every data center of its policy then.
    within: BTreeSet<(String, Generation, &'static str)>,
    revoked: BTreeSet<String>,
    /// Machines with the keys that were sent after their revocation, without an acknowledgement.
    promised: BTreeSet<(String, String)>,
    /// The restriction in force, and the keys that were sent since it began.
    restriction: Option<(Rule, Names)>,
    /// A backup, with its certificates and its restriction.
    backup: Option<(Backup, Vec<Live>, Option<Rule>)>,
    thefts: Vec<Theft>,
}

impl History {
    async fn new(seed: u64) -> Self {
        let scene = Scene::new().await;
        let secret = scene.world.shop("PUT", "secrets/one", &json!({ "secret": "c2VjcmV0", "policy": "" })).await;
        assert_eq!(secret.status, 200, "{secret:?}");
        Self {
            scene,
            random: split_mix(seed),
            live: Vec::new(),
            within: BTreeSet::new(),
            revoked: BTreeSet::new(),
            promised: BTreeSet::new(),
            restriction: None,
            backup: None,
            thefts: Vec::new(),
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(SPLIT_MIX_STEP);
        (split_mix(self.random) % bound as u64) as usize
    }

    fn center(&mut self) -> &'static str {
        PLACES[self.below(PLACES.len())]
    }

    /// A machine; often the stolen one.
    fn machine(&mut self) -> String {
        let (other, is_stolen) = (format!("{}-1", self.center()), self.below(3) > 0);
        self.thefts.first().filter(|_| is_stolen).map_or(other, |theft| theft.machine.clone())
    }

    /// Returns how many keys the thieves opened, and how many they saw and did not open.
    async fn run(mut self) -> (usize, usize) {
        self.upload().await;
        self.back_up();
        let theft = self.below(STEPS * 2 / 3);
        for step in 0..STEPS {
            if step == theft {
                let machine = self.machine();
                self.steal(machine).await;
            }
            self = self.step().await;
            self.check().await;
        }
        self.scene.world.unseal().await;
        self.work(TURNS).await;
        self.upload().await;
        if let Some(machine) = self.join().await {
            self.steal(machine).await;
        }
        self.check().await
    }

    async fn step(mut self) -> Self {
        pass(&self.scene.world, 1_000);
        match self.below(20) {
            0..5 => self.upload().await,
            5 | 6 => self.delete().await,
            7 => self.narrow().await,
            8 => {
                // A thief takes every second new machine.
                if let Some(machine) = self.join().await.filter(|_| self.random.is_multiple_of(2)) {
                    self.steal(machine).await;
                }
            }
            9 => {
                let (machine, center) = (self.machine(), self.center());
                println!("move {machine} to {center}");
                self.scene.locate(&machine, center);
            }
            10 | 11 => {
                let machine = self.machine();
                println!("revoke {machine}");
                self.scene.revoke(&machine).await;
                self.revoked.insert(machine);
            }
            12 | 13 => self.restrict().await,
            14..17 => self.rotate().await,
            17 => {
                println!("seal");
                self.scene.world.keys.reseal().await;
            }
            _ => return self.back_up_or_restore().await,
        }
        self
    }

    // === Steps ===

    async fn upload(&mut self) {
        let site = Site::new(&format!("h{:x}", self.random));
        let (policy, acknowledges) = (self.below(POLICIES.len()), self.below(3) == 0);
        let risks: &[&str] = if acknowledges { &["revoked-machine"] } else { &[] };
        let stored = self.scene.store(&site, None, POLICIES[policy].0, risks).await;
        println!("upload {} under `{}` {risks:?}: {stored:?}", site.name, POLICIES[policy].0);
        if !acknowledges {
            self.promised.extend(self.revoked.iter().map(|machine| (machine.clone(), site.name.clone())));
        }
        if let Some((_, since)) = &mut self.restriction {
            since.insert(site.name.clone());
        }
        if let Ok(id) = stored {
            self.live.push(Live { site, id, policy });
        }
        self.note();
    }

    async fn delete(&mut self) {
        if !self.live.is_empty() {
            let n = self.below(self.live.len());
            let live = self.live.swap_remove(n);
            println!("delete {}", live.site.name);
            self.scene.delete(&live.id).await;
        }
    }

    async fn narrow(&mut self) {
        let Some(live) = self.live.iter_mut().find(|live| live.policy + 1 < POLICIES.len()) else { return };
        let stored = self.scene.store(&live.site, Some(&live.id), POLICIES[live.policy + 1].0, &[]).await;
        println!("narrow {}: {stored:?}", live.site.name);
        live.policy += usize::from(stored.is_ok());
    }

    async fn join(&mut self) -> Option<String> {
        let center = self.center();
        if self.scene.hosts.contains_key(&format!("{center}-2")) {
            return None;
        }
        println!("join {center}");
        Some(self.scene.join(center).await)
    }

    /// Sets, changes or lifts the restriction.
    async fn restrict(&mut self) {
        let wanted = RESTRICTIONS.get(self.below(RESTRICTIONS.len() + 1)).copied();
        if wanted == self.restriction.as_ref().map(|(rule, _)| *rule) {
            return;
        }
        let is_set = self.scene.restrict(wanted.map(|(text, _)| text)).await;
        println!("restrict {wanted:?}: {is_set}");
        if is_set {
            self.restriction = wanted.map(|rule| (rule, Names::new()));
            self.thefts.iter_mut().for_each(|theft| theft.is_after_restriction = false);
            self.work(1).await;
        }
    }

    /// Starts or continues a rotation, and often leaves it half done.
    async fn rotate(&mut self) {
        if self.below(4) > 0 {
            self.scene.world.unseal().await;
        }
        let is_routine = self.below(2) == 0;
        let lost = self.revoked.last().filter(|_| !is_routine);
        let is_started = self.scene.start(lost.map(String::as_str)).await;
        println!("rotate because of {lost:?}: {is_started}");
        let turns = [0, 1, 2, TURNS, TURNS, TURNS][self.below(6)];
        self.work(turns).await;
    }

    async fn work(&mut self, turns: usize) {
        for _ in 0..turns {
            // One more turn after its end, in which machines report that their old keys are erased.
            let is_last = !self.scene.is_rotating();
            self.scene.turn().await;
            self.note();
            if is_last {
                break;
            }
        }
        println!("generations in use: {:?}, active: {}", self.scene.in_use(), self.scene.active());
    }

    fn back_up(&mut self) {
        println!("back up");
        let restriction = self.restriction.as_ref().map(|(rule, _)| *rule);
        self.backup = Some((self.scene.back_up(), self.live.clone(), restriction));
    }

    async fn back_up_or_restore(mut self) -> Self {
        let Some((backup, live, restriction)) = self.backup.take() else {
            self.back_up();
            return self;
        };
        let (scene, is_restored) = self.scene.restore(backup).await;
        self.scene = scene;
        println!("restore: {is_restored}");
        if is_restored {
            self.live = live;
            // A lift is lost. The restriction in force stays, and is no longer finished.
            self.restriction = self.restriction.take().or_else(|| restriction.map(|rule| (rule, Names::new())));
            self.thefts.iter_mut().for_each(|theft| theft.is_after_restriction = false);
        }
        self
    }

    async fn steal(&mut self, machine: String) {
        let (thief, uses_identity) = (self.scene.steal(&machine).await, self.below(3) > 0);
        println!("steal {machine}, with its identity: {uses_identity}");
        let (keys, in_use) = (&self.scene.hosts[&machine].keys, self.scene.in_use());
        let taken = keys.iter().filter(|(generation, _)| in_use.contains(generation));
        let reach = taken.map(|(generation, (center, _))| (*generation, *center)).collect();
        let (newest, is_after_restriction) = (keys.keys().next_back().copied(), self.scene.is_finished());
        self.thefts.push(Theft { machine, thief, uses_identity, newest, reach, is_after_restriction });
    }

    // === Promises ===

    /// Records where the stored keys may be now, and gives thieves the keys that their identities have fetched.
    fn note(&mut self) {
        let active = self.scene.active();
        for (name, policy) in self.live.iter().map(|live| (live.site.name.as_str(), live.policy)).chain([(SECRET, 0)]) {
            let centers = CENTERS.iter().map(|(center, ..)| *center);
            let centers = centers.filter(|center| POLICIES[policy].1.contains(*center));
            self.within.extend(centers.map(|center| (name.to_owned(), active, center)));
        }
        for theft in self.thefts.iter_mut().filter(|theft| theft.uses_identity) {
            for (generation, (center, key)) in &self.scene.hosts[&theft.machine].keys {
                if Some(*generation) > theft.newest {
                    theft.thief.take_key(AttributeKey::from_bytes(key).unwrap());
                    theft.newest = Some(*generation);
                    if !self.revoked.contains(&theft.machine) {
                        theft.reach.insert((*generation, *center));
                    }
                }
            }
        }
    }

    /// Do the pages say that this thief cannot open this key?
    fn is_safe(&self, theft: &Theft, name: &str) -> bool {
        let is_excluded = |((_, centers), since): &(Rule, Names)| {
            theft.reach.iter().all(|(_, center)| !centers.contains(*center))
                && (theft.is_after_restriction || since.contains(name))
        };
        !theft.reach.iter().any(|(generation, center)| self.within.contains(&(name.to_owned(), *generation, *center)))
            || self.promised.contains(&(theft.machine.clone(), name.to_owned()))
            || self.restriction.as_ref().is_some_and(is_excluded)
    }

    async fn check(&mut self) -> (usize, usize) {
        self.note();
        let (mut open, mut closed) = (0, 0);
        for n in 0..self.thefts.len() {
            let opened = self.scene.opened(&mut self.thefts[n].thief);
            let theft = &self.thefts[n];
            let safe: Names = theft.thief.seen().into_iter().filter(|name| self.is_safe(theft, name)).collect();
            let reported = self.scene.reported(Some(&theft.machine)).await;
            check(&opened, &reported, &safe).unwrap_or_else(|problem| panic!("{}: {problem}", theft.machine));
            (open, closed) = (open + opened.len(), closed + safe.len());
        }
        (open, closed)
    }
}

#[test]
fn the_thief_holds_in_random_histories() {
    let number = |name: &str, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap_or(default));
    let (first, mut open, mut closed) = (number("SEED", 1), 0, 0);
    for seed in (0..number("HISTORIES", 3)).map(|n| first.wrapping_add(n)) {
        println!("\nSEED={seed}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (opened, safe) = runtime.block_on(async { History::new(seed).await.run().await });
        (open, closed) = (open + opened, closed + safe);
    }
    assert!(open > 0 && closed > 0, "these histories show nothing: {open} keys opened, {closed} safe");
}
