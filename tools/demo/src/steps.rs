//! The steps of the demonstration, each with its required result.

use std::net::SocketAddr;
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::deadline::Stopwatch;
use cinnabar_harness::sites::{SITES, Site};

use crate::customer::{self, HOST, POLICY};
use crate::probe::{Visit, Visitor, block_on};
use crate::world::World;
use crate::{mark, say};

/// Data centers whose machines satisfy [`POLICY`].
pub const HOLDERS: [&str; 3] = ["fra", "ams", "mad"];
/// The data center that is stopped: one from which others request signatures.
pub const LOST: &str = "ams";
/// The machine that is revoked: one that must request its signatures.
pub const REVOKED: &str = "gru";
/// Maximum time until every data center serves an upload.
const SERVED_MAX: Duration = Duration::from_secs(20);
/// Maximum time until a revoked machine is refused.
const REFUSED_MAX: Duration = Duration::from_secs(20);
/// Duration of the visits after a data center is stopped.
const AFTER_LOSS: Duration = Duration::from_secs(1);
/// Exit code of a command whose policy is refused.
const EXIT_POLICY: i32 = 6;
/// Time between two visits at one data center in this period.
const VISIT_INTERVAL: Duration = Duration::from_millis(50);

fn visit(visitor: &Visitor, at: SocketAddr) -> Result<Visit, String> {
    block_on(visitor.fresh().once(HOST, at))
}

/// Step 1: uploads two certificates, which every data center then serves.
pub fn upload(world: &World, visitor: &Visitor, curl: bool) -> Fallible<()> {
    say("1  Upload a certificate, as existing tools do it")?;
    say(format!("   $ {}", customer::shown(world)))?;
    for certificate in customer::CERTIFICATES {
        let begun = Stopwatch::start();
        let id = customer::upload(world, certificate, curl)?;
        say(format!("   ✔ {}: stored as {id} in {:.0} ms", certificate.0, begun.elapsed().as_secs_f64() * 1000.0))?;
    }
    let begun = Stopwatch::start();
    let served = |id: &str| {
        while let Err(problem) = visit(visitor, world.at(id)) {
            if begun.elapsed() > SERVED_MAX {
                return Err(format!("{id} does not serve {HOST}: {problem}"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    };
    std::thread::scope(|threads| {
        let waiting = SITES.each_ref().map(|site| threads.spawn(|| served(site.id)));
        waiting.into_iter().try_for_each(|thread| thread.join().expect("a visit does not panic"))
    })?;
    let held = world.fixture.customer(&["policy", "check", POLICY])?;
    let names: Vec<&str> =
        held["holders"]["data_centers"].as_array().into_iter().flatten().filter_map(|name| name.as_str()).collect();
    say(format!(
        "   ✔ all {} data centers answer {:.1} s later; by the policy {POLICY}",
        SITES.len(),
        begun.elapsed().as_secs_f64()
    ))?;
    say(format!("     the key can be opened only in {}\n", names.join(", ")))?;
    let mut expected = HOLDERS.to_vec();
    let mut names = names;
    expected.sort_unstable();
    names.sort_unstable();
    if names != expected {
        return Err(format!("the preview shows {names:?}, expected {expected:?}").into());
    }
    Ok(())
}

/// Step 2: visits every data center.
pub fn visits(world: &World, visitor: &Visitor, rsa: bool) -> Fallible<()> {
    if !rsa {
        say("2  Real HTTPS at every data center: a first connection, and a second one that resumes its session")?;
        say(format!("   $ {}", visitor.shown(HOST, world.at(SITES[0].id))))?;
    } else {
        say("   The same with the RSA certificate, in TLS 1.2, where curl takes no tickets and so resumes nothing")?;
    }
    say("   data center  country  key here?  signed by  signature ms  handshake ms  resumed ms")?;
    // Distances take most of the time, so visits overlap. They do not begin together, which would show in their times.
    let visited = std::thread::scope(|threads| {
        let visits = SITES.each_ref().map(|site| {
            std::thread::sleep(VISIT_INTERVAL);
            threads.spawn(move || visitor.twice(HOST, world.at(site.id), rsa))
        });
        visits.map(|thread| thread.join().expect("a visit does not panic"))
    });
    for (site, visited) in SITES.iter().zip(visited) {
        let (first, second) = visited.map_err(|problem| format!("{}: {problem}", site.id))?;
        let holds = HOLDERS.contains(&site.id);
        let by = first.signed_by.as_str();
        let resumed = match rsa && visitor.uses_curl() {
            true => "-".to_owned(),
            false => format!("{:.1}", second.handshake_ms),
        };
        say(format!(
            "   {:11}  {:7}  {:9}  {:9}  {:12.1}  {:12.1}  {resumed:>10}{}",
            site.id,
            site.country,
            if holds { "yes" } else { "no" },
            by,
            first.signature_ms,
            first.handshake_ms,
            excluded(site)
        ))?;
        if !HOLDERS.contains(&by) || (holds && by != site.id) {
            return Err(format!("{}: signed by {by:?}", site.id).into());
        }
        if !second.signed_by.is_empty() && resumed != "-" {
            return Err(format!("{}: the second connection was not resumed", site.id).into());
        }
    }
    let all = SITES.len();
    say(format!("   ✔ {all} of {all} verified; no signature was made outside fra, ams, mad\n"))
}

fn excluded(site: &Site) -> &'static str {
    if site.country == "FR" { "   excluded by the policy" } else { "" }
}

/// Step 3: shows requests that are refused before anything is stored.
pub fn mistakes(world: &World) -> Fallible<()> {
    say("3  Mistakes are caught before anything is stored")?;
    let cases = [
        ("(country: US) and (region: EU)", "error[no-data-center]", "did you mean `or`?", EXIT_POLICY),
        ("(region: EU) (not country: FR)", "error[left-over]", "^ join the two parts", EXIT_POLICY),
        ("country: DE", "[few-holders]", "Only 1 data center would hold this key.", 0),
    ];
    for (policy, code, hint, exit) in cases {
        say(format!("   $ cinnabar policy check '{policy}'"))?;
        let output = world.fixture.core.customer(&["policy", "check", policy], &world.fixture.token).output()?;
        let ended = output.status.code();
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        for line in text.lines() {
            say(format!("   {line}"))?;
        }
        if !text.contains(code) || !text.contains(hint) || ended != Some(exit) {
            return Err(format!("`{policy}`: expected {code} and exit code {exit}, not {ended:?}").into());
        }
    }
    say("")
}

/// Step 6: stops a data center.
pub fn lose(world: &mut World, visitor: &Visitor) -> Fallible<()> {
    say(format!("6  {LOST} is lost: its processes are killed"))?;
    let before = signers(world, visitor, LOST)?;
    world.fixture.edge_mut(LOST).kill_9();
    let lost = |site: &&Site| site.id != LOST;
    let visitor = visitor.fresh();
    let survivors: Vec<(&str, SocketAddr)> =
        SITES.iter().filter(lost).map(|site| (site.id, world.at(site.id))).collect();
    let (mut visits, mut problems) = (0_u32, Vec::new());
    block_on(async {
        let begun = Stopwatch::start();
        let mut tasks = tokio::task::JoinSet::new();
        for (id, at) in survivors {
            let visitor = visitor.clone();
            tasks.spawn(async move {
                let (mut visits, mut problems) = (0, Vec::new());
                while begun.elapsed() < AFTER_LOSS {
                    match visitor.once(HOST, at).await {
                        Ok(_) => visits += 1,
                        Err(problem) => problems.push(format!("{id}: {problem}")),
                    }
                    tokio::time::sleep(VISIT_INTERVAL).await;
                }
                (visits, problems)
            });
        }
        while let Some(done) = tasks.join_next().await {
            let (made, found) = done?;
            visits += made;
            problems.extend(found);
        }
        Fallible::Ok(())
    })?;
    let after = signers(world, &visitor, LOST)?;
    for (was, now) in before.iter().zip(&after).filter(|(was, now)| was.by != now.by) {
        let (id, from, to) = (was.id, &was.by, &now.by);
        say(format!("   {id}: asked {from} ({:.0} ms), now asks {to} ({:.0} ms)", was.handshake_ms, now.handshake_ms))?;
    }
    say(format!(
        "   {} {} handshakes at the others after the kill, {} failed\n",
        mark(problems.is_empty()),
        visits,
        problems.len()
    ))?;
    match problems.first() {
        Some(problem) => Err(format!("a handshake failed after {LOST} was lost: {problem}").into()),
        None if visits == 0 => Err("nobody visited".into()),
        None => Ok(()),
    }
}

/// The data center that signs for another one, and the duration of a handshake there.
struct RemoteSigner {
    id: &'static str,
    by: String,
    handshake_ms: f64,
}

/// Visits every data center except one, to find the signers.
fn signers(world: &World, visitor: &Visitor, without: &str) -> Fallible<Vec<RemoteSigner>> {
    let sites = SITES.iter().filter(|site| site.id != without);
    let asked = sites.map(|site| {
        let seen = visit(visitor, world.at(site.id)).map_err(|problem| format!("{}: {problem}", site.id))?;
        Ok(RemoteSigner { id: site.id, by: seen.signed_by, handshake_ms: seen.handshake_ms })
    });
    asked.collect()
}

/// Step 7: revokes a machine.
pub fn revoke(world: &World, visitor: &Visitor) -> Fallible<()> {
    say(format!("7  A machine is revoked: {REVOKED}-1 may no longer request signatures"))?;
    say(format!("   $ cinnabar machine revoke {REVOKED}-1 --reason 'left the network'"))?;
    visit(visitor, world.at(REVOKED)).map_err(|problem| format!("{REVOKED} before: {problem}"))?;
    let begun = Stopwatch::start();
    world.fixture.core.operate(&["machine", "revoke", &format!("{REVOKED}-1"), "--reason", "left the network"])?;
    let refused = loop {
        match visit(visitor, world.at(REVOKED)) {
            Err(problem) => break problem,
            Ok(_) if begun.elapsed() > REFUSED_MAX => return Err(format!("{REVOKED} is still served").into()),
            Ok(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    };
    say(format!("   ✔ refused {:.1} s later: {refused}", begun.elapsed().as_secs_f64()))?;
    visit(visitor, world.at("iad")).map_err(|problem| format!("iad: {problem}"))?;
    say("   ✔ the others keep serving")
}
