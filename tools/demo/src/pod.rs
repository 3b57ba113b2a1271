//! Part of step 2: the machines of one data center share their connections to the holders.

use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::deadline::poll;

use crate::customer::HOST;
use crate::say;
use crate::world::{SIBLINGS, World};

/// Maximum time until machines that have just started know the owners in their pod.
const KNOWN_MAX: Duration = Duration::from_secs(30);

/// Visits the machines of the pod, and names the one whose request an owner relayed.
pub fn relay(world: &World) -> Fallible<()> {
    let is_relayed =
        |id: &&&str| world.fixture.edge(id).metric("cinnabar_forward_relays_total{result=\"relayed\"}") > 0.0;
    let requester = poll(KNOWN_MAX, || {
        SIBLINGS.iter().find(is_relayed).or_else(|| {
            SIBLINGS.iter().for_each(|id| drop(world.fixture.visitor().visit(HOST, world.at(id))));
            None
        })
    });
    let requester = requester.ok_or("no machine of the pod relays")?;
    let (center, machine) = (SIBLINGS[0], world.fixture.edge(requester).machine());
    say(format!("   ✔ the three machines in {center} are a pod: {machine} used the connection of another one\n"))
}
