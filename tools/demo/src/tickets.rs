//! The end of step 2: a session is resumed at every machine of its data center, and in no other data center.

use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::deadline::poll;

use crate::customer::HOST;
use crate::say;
use crate::world::{SIBLINGS, World};

/// Another data center than that of [`SIBLINGS`].
const ELSEWHERE: &str = "nrt";
/// Maximum time until two machines that have just started share their keys.
const SHARED_MAX: Duration = Duration::from_secs(30);

/// One visitor connects to two machines of a data center, and then to another data center.
pub fn resume(world: &World) -> Fallible<()> {
    say("   One visitor at three machines: a session ticket works in its whole data center, and only there")?;
    let places = [SIBLINGS[0], SIBLINGS[1], ELSEWHERE];
    let visits = poll(SHARED_MAX, || {
        let visitor = world.fixture.visitor();
        let visits: Option<Vec<_>> = places.iter().map(|id| visitor.visit(HOST, world.at(id)).ok()).collect();
        visits.filter(|visits| visits[1].is_resumed())
    });
    let visits = visits.ok_or_else(|| format!("{} resumes no session of {}", places[1], places[0]))?;
    for (id, visit) in places.iter().zip(&visits) {
        let full = format!("full handshake, signed by {}", visit.center());
        let handshake = if visit.is_resumed() { "resumed, without a signature" } else { &full };
        say(format!("   {}  {handshake}", world.fixture.edge(id).machine()))?;
    }
    if visits[2].is_resumed() {
        return Err(format!("{ELSEWHERE} resumed a session of {}", places[0]).into());
    }
    say("   ✔ only the first connection to a data center waits for a signature")
}
