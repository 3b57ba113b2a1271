//! Steps 7 and 8: keys are replaced because a machine was stolen, and then restricted, so that no machine in one
//! country uses them for a while. Visitors come to every data center meanwhile.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::cluster::CLUSTER;
use cinnabar_harness::deadline::{Stopwatch, poll};
use cinnabar_harness::edge::ZONE;
use cinnabar_harness::process::BINARY;
use cinnabar_harness::visitor::Visitor;
use cinnabar_harness::visitors::Visitors;
use cinnabar_thief::Thief;

use crate::customer::HOST;
use crate::proof::stolen_key;
use crate::steps::{LOST, REVOKED};
use crate::world::World;
use crate::{mark, say};

/// Restriction that excludes the country of one of the two remaining holders.
const RESTRICTION: &str = "not country: DE";
/// The data center in that country, and the other holder.
const WITHOUT: &str = "fra";
const OTHER: &str = "mad";
/// Name and policy of the key that is uploaded after the theft. The stolen machine satisfies the policy. It is not that
/// of the shop, whose warning about the lost holder would end with a new upload.
const NEW_HOST: &str = "new.shop.example";
const NEW_POLICY: &str = "region: EU";
/// Maximum time until an upload is on a machine's disk.
const COPIED_MAX: Duration = Duration::from_secs(20);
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

/// Step 8: replaces every key that a stolen machine could open.
pub fn rotate(world: &World, visitors: &Visitors) -> Fallible<()> {
    let stolen = format!("{LOST}-1");
    say(format!("\n8  The machine in {LOST} was stolen: its keys are replaced, while visitors come to all others"))?;
    let mut thief = Thief::new(CLUSTER.parse()?);
    thief.take_key(stolen_key(world, LOST)?);
    let begun = Stopwatch::start();
    world.fixture.core.operate(&["machine", "revoke", &stolen, "--reason", "stolen"])?;
    let (certificate, key) = world.fixture.certificate("new", &[NEW_HOST], false);
    let add = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key, "--policy", NEW_POLICY];
    let add = [&add[..], &["--acknowledge", "few-holders"]].concat();
    if !world.fixture.customer(&add).is_err_and(|refused| refused.stderr.contains("rotation-required")) {
        return Err("an upload that the stolen machine could open was not refused with rotation-required".into());
    }
    say(format!("   ✔ {stolen} is revoked; a new key under {NEW_POLICY} is refused until the rotation"))?;
    shown(world, &["rotate", "start", "--because-of", &stolen])?;
    shown(world, &["rotate", "status", "--watch"])?;
    served(visitors, &format!("new keys everywhere after {:.0} s", begun.elapsed().as_secs_f64()))?;
    let added = world.fixture.customer(&add)?;
    locked_out(world, &mut thief, added["key_fingerprint"].as_str().ok_or("the upload names no key")?)?;
    world.fixture.customer(&["cert", "rm", ZONE, added["id"].as_str().ok_or("the upload names no id")?])?;
    Ok(())
}

/// Gives the thief a running machine's whole copy of the store; it must open old keys, but not this one.
fn locked_out(world: &World, thief: &mut Thief, new: &str) -> Fallible<()> {
    let copied = poll(COPIED_MAX, || {
        thief.read_files(&world.fixture.edge(OTHER).dir.join("data"));
        thief.seen().contains(new).then_some(())
    });
    copied.ok_or("the thief does not find the new key's ciphertext")?;
    let opened = thief.opened();
    let holds = !opened.is_empty() && !opened.contains(new);
    say(format!(
        "   {} the stolen key and the whole log open old keys, but not the one uploaded after the revocation",
        mark(holds)
    ))?;
    if holds { Ok(()) } else { Err("the stolen key is not locked out".into()) }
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

/// Step 9: restricts the use of keys in a country, then ends the restriction.
pub fn restrict(world: &World, visitors: &Visitors) -> Fallible<()> {
    say("\n9  A crisis: from now on no key may be used in one country, whatever the customers' policies say")?;
    shown(world, &["restrict", RESTRICTION, "--acknowledge", "few-holders"])?;
    say(format!(
        "   ✔ {:.1} s later {OTHER} signs for the visitors of {WITHOUT}; no site went offline",
        signs(world, OTHER)?
    ))?;
    shown(world, &["restrict", "--lift"])?;
    say(format!("   ✔ {:.1} s later {WITHOUT} signs itself again", signs(world, WITHOUT)?))?;
    served(visitors, "in both steps")
}
