//! Steps 7 and 8: keys are replaced because a machine was stolen, and then restricted, so that no machine in one
//! country uses them for a while. Visitors come to every data center meanwhile.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::deadline::Stopwatch;
use cinnabar_harness::intruder::attack;
use cinnabar_harness::process::BINARY;
use cinnabar_harness::visitor::Visitor;
use cinnabar_harness::visitors::Visitors;

use crate::customer::{HOST, POLICY};
use crate::proof::{ciphertext, stolen_key};
use crate::steps::{LOST, REVOKED};
use crate::world::World;
use crate::{mark, say};

/// Restriction that excludes the country of one of the two remaining holders.
const RESTRICTION: &str = "not country: DE";
/// The data center in that country, and the other holder.
const WITHOUT: &str = "fra";
const OTHER: &str = "mad";
/// Time between two visits at one data center.
const VISIT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time until a restriction is in effect everywhere, or has ended everywhere.
const RESTRICTED_MAX: Duration = Duration::from_secs(60);

/// Visitors at every running data center.
pub fn visitors(world: &World) -> Visitors {
    let serves = |edge: &&cinnabar_harness::edge::Edge| edge.runs() && edge.id != REVOKED;
    let places: Vec<_> = world.fixture.edges.iter().filter(serves).map(|edge| (edge.id, edge.visitors)).collect();
    Visitors::come(&Visitor::trusting(&world.fixture.shop_ca()), &places, vec![HOST.to_owned()], VISIT_INTERVAL)
}

/// Runs an operator's command, and prints its output as it comes.
fn shown(world: &World, args: &[&str]) -> Fallible<()> {
    let typed = args.iter().map(|arg| if arg.contains(' ') { format!("'{arg}'") } else { (*arg).to_owned() });
    say(format!("   $ cinnabar {}", typed.collect::<Vec<_>>().join(" ")))?;
    let mut command = Command::new(BINARY);
    command.args(args).env("CINNABAR_HOME", world.dir.join("home")).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    for line in BufReader::new(child.stdout.take().ok_or("no output")?).lines() {
        say(format!("   {}", line?))?;
    }
    if child.wait()?.success() { Ok(()) } else { Err(format!("`cinnabar {}` failed", args.join(" ")).into()) }
}

/// Step 7: replaces every key that a stolen machine could open.
pub fn rotate(world: &World, visitors: &Visitors) -> Fallible<()> {
    let stolen = format!("{LOST}-1");
    say(format!("\n7  The machine in {LOST} was stolen: its keys are replaced, while visitors come to all others"))?;
    let checked = world.fixture.customer(&["policy", "check", POLICY])?;
    let policy = checked["policy_id"].as_str().ok_or("the check names no policy id")?;
    let (key, before) = (stolen_key(world, LOST)?, ciphertext(world, WITHOUT, policy)?);
    let begun = Stopwatch::start();
    world.fixture.core.operate(&["machine", "revoke", &stolen, "--reason", "stolen"])?;
    shown(world, &["rotate", "start", "--because-of", &stolen])?;
    shown(world, &["rotate", "status", "--watch"])?;
    served(visitors, &format!("new keys everywhere after {:.0} s", begun.elapsed().as_secs_f64()))?;
    let ((could, _), (can, tried)) = (attack(&key, &before)?, attack(&key, &ciphertext(world, WITHOUT, policy)?)?);
    say(format!(
        "   {} the stolen key opened the policy's key before, and opens the new one in {can} of {tried} ways",
        mark(could > 0 && can == 0)
    ))?;
    if could > 0 && can == 0 { Ok(()) } else { Err("the stolen key is not locked out".into()) }
}

fn served(visitors: &Visitors, what: &str) -> Fallible<()> {
    let seen = visitors.seen();
    say(format!(
        "   {} {what}: {} handshakes, {} failed",
        mark(seen.failed.is_empty()),
        seen.visits(),
        seen.failed.len()
    ))?;
    match seen.failed.first() {
        Some(problem) => Err(format!("a handshake failed: {problem}").into()),
        None if seen.visits() == 0 => Err("nobody visited".into()),
        None => Ok(()),
    }
}

/// Waits until this data center signs for the visitors of [`WITHOUT`].
fn signs(world: &World, by: &str) -> Fallible<f64> {
    let (visitor, begun) = (Visitor::trusting(&world.fixture.shop_ca()).forgetful(), Stopwatch::start());
    while visitor.visit(HOST, world.at(WITHOUT))?.center() != by {
        if begun.elapsed() > RESTRICTED_MAX {
            return Err(format!("{by} does not sign for {WITHOUT}").into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(begun.elapsed().as_secs_f64())
}

/// Step 8: restricts the use of keys in a country, then ends the restriction.
pub fn restrict(world: &World, visitors: &Visitors) -> Fallible<()> {
    say("\n8  A crisis: from now on no key may be used in one country, whatever the customers' policies say")?;
    shown(world, &["restrict", RESTRICTION, "--acknowledge", "few-holders"])?;
    say(format!(
        "   ✔ {:.1} s later {OTHER} signs for the visitors of {WITHOUT}; no site went offline",
        signs(world, OTHER)?
    ))?;
    shown(world, &["restrict", "--lift"])?;
    say(format!("   ✔ {:.1} s later {WITHOUT} signs itself again", signs(world, WITHOUT)?))?;
    served(visitors, "in both steps")
}
