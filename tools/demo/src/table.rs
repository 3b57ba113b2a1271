//! Step 5: a service publishes a table; then a bad one, which reaches one data center and is undone.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::cluster::Credentials;
use cinnabar_harness::deadline::{Stopwatch, poll};
use cinnabar_harness::edge::Edge;
use cinnabar_harness::process::{BINARY, run};
use cinnabar_harness::sites::SITES;
use serde_json::Value;

use crate::say;
use crate::world::World;

/// Name of the service and of its namespace.
const NAME: &str = "redirects";
/// The record that is read, and its value in the good and in the bad table.
const KEY: &str = "/sale";
const GOOD: &str = "https://shop.example/offers";
const BAD: &str = "htps://shop.example/offers";
/// The data center of the first stage.
const FIRST: &str = "fra";
/// Time limit of each wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Publishes the good table, and rolls out the bad one.
pub fn publish(world: &World) -> Fallible<()> {
    say("5  A service publishes its own table to every data center; a bad table is stopped in the first one")?;
    let cluster = &world.fixture.core.cluster;
    let voter = cluster.await_leader(None);
    say(format!("   $ cinnabar namespace create {NAME}"))?;
    cluster.operate(&voter, ["namespace", "create", NAME])?;
    let Credentials { ca, cert, key } = cluster.credentials("service", NAME);
    let server = cluster.node(&voter).advertise.to_string();
    let as_service = |args: &[&str]| -> Fallible<Value> {
        say(format!("   $ cinnabar {}", args.join(" ")))?;
        let mut command = Command::new(BINARY);
        command.current_dir(&world.dir).args(args).args(["-o", "json", "--server", &server]);
        command.arg("--ca").arg(&ca).arg("--cert").arg(&cert).arg("--key").arg(&key);
        Ok(serde_json::from_str(&run(&mut command, WAIT_MAX)?)?)
    };
    let service = TcpListener::bind("127.0.0.1:0")?;
    service.set_nonblocking(true)?;
    write_files(world, &service)?;

    require(world, &as_service(&["kv", "publish", NAME, "good.csv"])?, None)?;
    say(format!("   ✔ all {} data centers read {KEY} = {GOOD} at their own sockets", SITES.len()))?;

    // A plan is refused while one of its stages has no registered node.
    for edge in [world.fixture.edge(FIRST), world.fixture.edge("iad")] {
        let record = format!("cluster/nodes/edge/{}", edge.machine());
        poll(WAIT_MAX, || cluster.operate(&voter, ["kv", "get", record.as_str()]).ok())
            .ok_or_else(|| format!("{} does not register for rollouts", edge.id))?;
    }
    let begun = Stopwatch::start();
    // The checks are answered only after this reading, so the rollout cannot end before it.
    require(
        world,
        &as_service(&["kv", "publish", NAME, "bad.csv", "--rollout", "plan.toml", "--detach"])?,
        Some(FIRST),
    )?;
    say(format!("   ✔ first stage: only {FIRST} reads {BAD}"))?;
    let ended = poll(WAIT_MAX, || {
        while let Ok((stream, _)) = service.accept() {
            // The node may have stopped waiting; it asks again.
            let _ = answer_check(world, &stream);
        }
        cluster.operate(&voter, ["rollout", "status", NAME]).ok().filter(|status| status["state"] != "rolling-out")
    });
    let ended = ended.ok_or("the rollout of the bad table does not end")?;
    let reason = ended["reason"].as_str().unwrap_or_default();
    if ended["state"] != "aborted" || !reason.contains("status 500") || ended["stages"][1]["state"] != "pending" {
        return Err(format!("the health check did not undo the first stage: {ended}").into());
    }
    say(format!("   ✔ undone by itself after {:.1} s: {reason}", begun.elapsed().as_secs_f64()))?;
    require(world, &ended, None)?;
    say(format!("   ✔ {FIRST} reads the good table again; the second stage never began\n"))
}

fn write_files(world: &World, service: &TcpListener) -> Fallible<()> {
    for (file, target) in [("good.csv", GOOD), ("bad.csv", BAD)] {
        fs::write(world.dir.join(file), format!("/help,https://shop.example/support\n{KEY},{target}\n"))?;
    }
    let plan = format!(
        "[check]\nhttp = \"http://{}/{{node}}\"\n\n\
         [[stage]]\nname = \"canary\"\nattributes = {{ dc = \"{FIRST}\" }}\nbake = \"1m\"\n\n\
         [[stage]]\nname = \"world\"\nattributes = {{ role = \"edge\" }}\nbake = \"1m\"\n",
        service.local_addr()?
    );
    Ok(fs::write(world.dir.join("plan.toml"), plan)?)
}

/// Reads at every machine, once it has applied the change: the bad table must be in this data center, and only there.
fn require(world: &World, change: &Value, bad_in: Option<&str>) -> Fallible<()> {
    let index = change["index"].as_u64().ok_or_else(|| format!("no index in {change}"))?;
    for edge in &world.fixture.edges {
        let (found, expected) = (read(edge, index)?, if bad_in == Some(edge.center()) { BAD } else { GOOD });
        if found != expected {
            return Err(format!("{} reads {found:?} after index {index}, expected {expected:?}", edge.id).into());
        }
    }
    Ok(())
}

/// Reads the record as a program on that machine does: with HTTP at the edge node's socket.
fn read(edge: &Edge, at_least: u64) -> Fallible<String> {
    let mut stream = UnixStream::connect(edge.dir.join("kv.sock"))?;
    stream.set_read_timeout(Some(2 * WAIT_MAX))?;
    let path = format!("/v1/kv/{NAME}/{KEY}?at_least={at_least}&wait_ms={}", WAIT_MAX.as_millis());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(format!("{} answers {answer:?}", edge.id).into()),
    }
}

/// The service's health check, `GET /NODE`: is the redirect in this node's copy an HTTPS address?
fn answer_check(world: &World, mut stream: &TcpStream) -> Fallible<()> {
    stream.set_read_timeout(Some(WAIT_MAX))?;
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).ok_or("no request")?;
    let edge = world.fixture.edges.iter().find(|edge| path.ends_with(&edge.machine())).ok_or("no such node")?;
    let status = if read(edge, 0)?.starts_with("https://") { "200 OK" } else { "500 Internal Server Error" };
    Ok(stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").as_bytes())?)
}
