//! `make bench-rotate`: measures the time to replace all keys of a network, while visitors come to every data center.
//!
//! One run starts a network (`tests/harness/src/network.rs`) and replaces its keys twice: as a routine, and because of
//! a machine that could open all keys. The report compares the rates with the cost of a single operation of each kind
//! on this machine.
#![forbid(unsafe_code)]

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use cinnabar_abe::envelope::{Context, Kind, PolicySecretKey, wrap};
use cinnabar_abe::{Attributes, Policy, setup};
use cinnabar_harness::deadline::{Deadline, Stopwatch};
use cinnabar_harness::machine::{Usage, Watched};
use cinnabar_harness::network::{Network, Size};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require};
use cinnabar_harness::{Fallible, machine, report};
use cinnabar_runtime::Env;
use cinnabar_runtime::random::generator;
use clap::Parser;
use serde_json::{Value, json};

/// Maximum duration of a rotation, in seconds. Every rotation wraps all keys again.
const ROTATION_S: f64 = 900.0;
/// Time limit of the list of all keys, in seconds.
const REPORT_S: f64 = 10.0;
/// Maximum memory of the authority, in MiB.
const AUTHORITY_MIB: f64 = 512.0;
/// Handshakes per second, over all data centers.
const PER_SECOND: u32 = 50;
/// Time between two requests for the rotation's status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A rotation is aborted after its maximum duration times this number.
const GIVEN_UP: u32 = 4;
/// Number of repeats in the measurement of a single operation; the shortest time counts.
const REPEATS: usize = 20;
/// Size of a customer's RSA-2048 key, in bytes.
const KEY_BYTES: usize = 1_200;
/// Operations whose single cost is measured.
const ENCRYPTED: &str = "a policy key encrypted";
const ISSUED: &str = "a machine key issued";
/// An operation that machines without an edge node leave out.
const OPENED: &str = "a policy key opened by a machine";
const REWRAPPED: &str = "a customer key unwrapped and wrapped again";

/// Measures rotations.
#[derive(Parser)]
struct Args {
    /// File for the JSON report.
    #[arg(long, default_value = "target/bench/rotate.json")]
    out: PathBuf,
    /// A small network, to check that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Number of data centers, each with an edge node.
    #[arg(long)]
    edges: Option<usize>,
    /// Number of machines that only fetch keys and report.
    #[arg(long)]
    machines: Option<usize>,
    /// Number of policies.
    #[arg(long)]
    policies: Option<usize>,
    /// Number of certificates.
    #[arg(long)]
    certificates: Option<usize>,
    /// Argument that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-rotate: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Fallible<()> {
    let size = |given: Option<usize>, quick, whole| given.unwrap_or(if args.quick { quick } else { whole });
    let size = Size {
        voters: 3,
        edges: size(args.edges, 5, 20),
        machines: size(args.machines, 40, 980),
        policies: size(args.policies, 50, 1_000),
        certificates: size(args.certificates, 2_000, 100_000),
        fill_max: Duration::from_secs(3_600),
        router: "",
    };
    let parent = args.out.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    println!("{}, {} processors, commit {}", machine::cpu_model(), machine::cpus(), machine::commit()?);
    let units = units()?;
    eprintln!("starting {size:?}");
    let network = Network::start(size, Directory::within(&parent.canonicalize()?));
    let mut rotations = Vec::new();
    for (what, lost) in [("routine", None), ("because of a machine", Some("ams-2"))] {
        eprintln!("replacing keys: {what}");
        let rotation = rotate(&network, &units, what, ROTATION_S, lost)?;
        eprintln!("  {}", rotation.0);
        rotations.push(rotation);
    }
    rotations.push(report_of(&network)?);
    let steps: Vec<Value> = rotations.iter().flat_map(|(_, steps)| steps.clone()).collect();
    let rotations: Vec<Value> = rotations.into_iter().map(|(row, _)| row).collect();
    let missing = missing(&size, &units);
    for (title, rows, columns) in [
        ("replacing keys", &rotations, ROTATIONS),
        ("steps", &steps, STEPS),
        ("what one costs, alone", &units, UNITS),
        ("what was not run", &missing, MISSING),
    ] {
        print!("{}", report::table(title, rows, columns));
    }
    let whole = json!({ "cpu": machine::cpu_model(), "cpus": machine::cpus(), "commit": machine::commit()?,
        "quick": args.quick, "edges": size.edges, "machines": size.machines, "policies": size.policies,
        "certificates": size.certificates, "rotations": rotations, "steps": steps, "units": units, "missing": missing });
    std::fs::write(&args.out, format!("{whole:#}\n"))?;
    println!("\n{}", args.out.display());
    Ok(())
}

type Columns = &'static [(&'static str, &'static str)];
const ROTATIONS: Columns = &[
    ("what", "rotation"),
    ("seconds", "s"),
    ("required", "required"),
    ("met", "met"),
    ("handshakes", "handshakes"),
    ("failed", "failed"),
    ("p50_ms", "p50 ms"),
    ("p99_ms", "p99 ms"),
    ("authority_mib", "authority MiB"),
    ("issuer_mib", "its issuer's"),
    ("authority_cpu_s", "authority CPU s"),
    ("issuer_cpu_s", "its issuer's"),
    ("machine_cpu_s", "all CPU s"),
];
const STEPS: Columns = &[
    ("what", "rotation"),
    ("step", "step"),
    ("seconds", "s"),
    ("done", "done"),
    ("per_second", "per second"),
    ("unit", "each is"),
    ("unit_per_second", "alone per second"),
];
const UNITS: Columns = &[("what", "work"), ("ms", "ms")];
const MISSING: Columns = &[("what", "work"), ("cpu_s", "CPU s in all"), ("each_s", "s on each machine")];

/// Replaces the keys once; returns a row with the results, and one for each step.
fn rotate(
    network: &Network,
    units: &[Value],
    what: &str,
    goal_s: f64,
    lost: Option<&str>,
) -> Fallible<(Value, Vec<Value>)> {
    let fixture = &network.edge.core;
    fixture.command(&["unseal", "--for", "8h", "--passphrase-file", &fixture.passphrase()])?;
    let edges = u32::try_from(network.edge.edges.len())?;
    let visitors = network.visitors(Duration::from_secs(1) * edges / PER_SECOND);
    let pids = [fixture.pid(), fixture.issuer_pid()];
    let usage = Usage::begin(&pids);
    let (memory, of_issuer) = (Watched::begin(pids.to_vec()), Watched::begin(vec![pids[1]]));
    let begun = Stopwatch::start();
    match lost {
        None => drop(fixture.operate(&["rotate", "start"])?),
        Some(machine) => {
            fixture.operate(&["machine", "revoke", machine, "--reason", "lost"])?;
            fixture.operate(&["rotate", "start", "--because-of", machine])?;
        }
    }
    let steps = watch(network, units, what, Deadline::after(Duration::from_secs_f64(goal_s) * GIVEN_UP))?;
    let (seconds, used, (_, most_mib)) = (begun.elapsed().as_secs_f64(), usage.end(), memory.end());
    let seen = visitors.seen();
    let ms = |quantile| hundredths(seen.times.value_at_quantile(quantile) as f64 / 1e6);
    let mut row = json!({ "what": what, "seconds": hundredths(seconds), "handshakes": seen.visits(),
        "failed": seen.failed.len(), "first_failure": seen.failed.first(), "p50_ms": ms(0.5), "p99_ms": ms(0.99),
        "authority_mib": most_mib, "issuer_mib": of_issuer.end().1,
        "authority_cpu_s": hundredths(used.servers.iter().sum()), "issuer_cpu_s": hundredths(used.servers[1]),
        "machine_cpu_s": hundredths(used.servers.iter().sum::<f64>() + used.own + used.others) });
    require(&mut row, "seconds", goal_s);
    row["met"] = (row["met"] == true && seen.failed.is_empty() && most_mib <= AUTHORITY_MIB).into();
    Ok((row, steps))
}

/// Follows a rotation until it has ended; returns a row for each step.
fn watch(network: &Network, units: &[Value], what: &str, given_up: Deadline) -> Fallible<Vec<Value>> {
    let mut steps: Vec<Value> = Vec::new();
    let (mut step, mut before, mut since) = (String::new(), Value::Null, Stopwatch::start());
    loop {
        // A request that is not answered in time is repeated.
        let status = network.status().unwrap_or_default();
        let rotation = &status["rotation"];
        if given_up.passed() {
            return Err(format!("given up: {rotation:#}").into());
        }
        let Some(now) = rotation["step"].as_str() else { continue };
        if now != step {
            if !step.is_empty() {
                steps.push(row_of(what, &step, since.elapsed().as_secs_f64(), (&before, rotation), units));
                eprintln!("  {}", steps[steps.len() - 1]);
            }
            (step, before, since) = (now.to_owned(), rotation.clone(), Stopwatch::start());
        }
        if rotation["state"] == "ended" {
            return Ok(steps);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Lists all keys for the issuers of the certificates.
fn report_of(network: &Network) -> Fallible<(Value, Vec<Value>)> {
    let begun = Stopwatch::start();
    let listed = network.edge.core.operate(&["rotate", "report", "--all"])?;
    let keys = listed["keys"].as_array().map_or(0, Vec::len);
    let mut row =
        json!({ "what": format!("a report of {keys} keys"), "seconds": hundredths(begun.elapsed().as_secs_f64()) });
    require(&mut row, "seconds", REPORT_S);
    Ok((row, Vec::new()))
}

/// A row with the work of a step between two statuses, from the step's counter, and the cost of a single operation.
fn row_of(what: &str, step: &str, seconds: f64, (before, after): (&Value, &Value), units: &[Value]) -> Value {
    let (counter, unit) = match step {
        "renew" => ("policy_keys", ENCRYPTED),
        "issue" => ("machine_keys", ISSUED),
        "wrap" => ("customer_keys", REWRAPPED),
        "prove" => ("proofs", ""),
        _ => return json!({ "what": what, "step": step, "seconds": hundredths(seconds) }),
    };
    let count = |state: &Value| report::number(&state[counter]["done"]);
    let done = (count(after) - count(before)).max(0.0);
    let unit_ms = cost_of(units, unit);
    let alone = (unit_ms > 0.0).then(|| hundredths(1e3 / unit_ms));
    json!({ "what": what, "step": step, "seconds": hundredths(seconds), "done": done,
        "per_second": hundredths(done / seconds.max(0.01)), "unit": unit, "unit_per_second": alone })
}

/// Cost of a single operation, in ms; 0 if it was not measured.
fn cost_of(units: &[Value], what: &str) -> f64 {
    units.iter().find(|row| row["what"] == what).map_or(0.0, |row| report::number(&row["ms"]))
}

/// The shortest time of several repeats, in ms.
fn least<T>(mut work: impl FnMut() -> Fallible<T>) -> Fallible<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..REPEATS {
        let one = Stopwatch::start();
        work()?;
        least = least.min(one.elapsed().as_secs_f64() * 1e3);
    }
    Ok(hundredths(least))
}

/// Cost of a single operation of each kind on one processor.
fn units() -> Fallible<Vec<Value>> {
    let env = Env::system();
    let mut random = generator(&*env.rng)?;
    let (public, secret) = setup(&mut random)?;
    let labels = ["country", "dc", "region_eu", "region_weur", "region_enam", "region_sam", "region_apac", "tier"];
    let attributes = Attributes::new(labels.map(|label| (label, "1")))?;
    let policy = Policy::parse("(dc: 1 or dc: 2 or dc: 3) and not dc: 4 and not dc: 5")?;
    let key = PolicySecretKey::generate(&mut random);
    let cluster = b"measured";
    let ciphertext = key.encrypt(&public, &mut random, &policy, cluster, NonZeroU32::MIN)?;
    let machine_key = secret.keygen(&mut random, &attributes)?;
    let context = Context {
        cluster,
        kind: Kind::Certificate,
        zone: "shop",
        name: "c",
        spki_sha256: Some([7; 32]),
        policy: policy.id(cluster),
        policy_key_version: NonZeroU32::MIN,
    };
    let encrypted_ms = least(|| Ok(key.encrypt(&public, &mut random, &policy, cluster, NonZeroU32::MIN)?))?;
    let issued_ms = least(|| Ok(secret.keygen(&mut random, &attributes)?))?;
    let opened_ms = least(|| Ok(machine_key.decrypt(&ciphertext)?))?;
    let wrapped = wrap(&mut random, &key.public_key(), &context, &[7; KEY_BYTES])?;
    let rewrapped_ms = least(|| {
        let secret = key.unwrap(&context, &wrapped)?;
        Ok(wrap(&mut random, &key.public_key(), &context, secret.expose())?)
    })?;
    let rows = [(ENCRYPTED, encrypted_ms), (ISSUED, issued_ms), (OPENED, opened_ms), (REWRAPPED, rewrapped_ms)];
    Ok(rows.into_iter().map(|(what, ms)| json!({ "what": what, "ms": ms })).collect())
}

/// The work that machines without an edge node leave out: each would open every policy key that it may.
fn missing(size: &Size, units: &[Value]) -> Vec<Value> {
    let each_s = cost_of(units, OPENED) * size.policies as f64 / 1e3;
    vec![json!({ "what": format!("{} machines open {} policy keys", size.machines, size.policies),
        "cpu_s": hundredths(each_s * size.machines as f64), "each_s": hundredths(each_s) })]
}
