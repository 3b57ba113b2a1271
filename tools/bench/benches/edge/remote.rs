//! Signatures by another node, over mutual TLS and a simulated distance: the added time, the maximum rate, the
//! behaviour under overload, and the effect on local signatures.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge::distance::{Distances, DistantNet};
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::limits::BUDGET_DEFAULT;
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_harness::closed_loop::{Load, histogram, scatter};
use cinnabar_harness::report::{hundredths, median_of, number, require};
use cinnabar_runtime::env::{BoxIo, SystemClock, SystemNet};
use cinnabar_runtime::{Clock, Env, Net};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::material::{Customer, FAR, Material, NEAR};
use crate::node::Node;
use crate::stream::{ask, clean};
use crate::tables::at_least;
use crate::{Fallible, Plan, upload};

/// Simulated round trip for the measurement of the added time, in microseconds.
const HOP_US: u32 = 20_000;
/// Simulated round trip of the far signatures that run together with local ones, in microseconds.
const SLOW_US: u32 = 175_000;
/// Number of loops that request signatures with pauses, and of as many loops of echoes, for the measurement of single
/// signatures.
const LOOPS: u64 = 4;
/// Maximum pause between two requests of a loop, in microseconds.
const PAUSE_US_MAX: u64 = 20_000;
/// Local signatures per second, and the same number of far ones at the same time.
const MIXED_PER_SECOND: f64 = 400.0;
/// Number of concurrent requests for the measurement of the maximum rate.
const CLIENTS: usize = 256;
/// Maximum time that the hop may add, in milliseconds: median and p99.
const OVER_MS: (f64, f64) = (1.0, 3.0);
/// Overloads: name, multiple of the maximum rate that is requested, and minimum share of that rate that must remain.
const OVERLOADS: [(&str, f64, f64); 2] = [("twice that", 2.0, 0.9), ("five times that", 5.0, 0.7)];
/// Maximum slowdown of local signatures, as a ratio of their p99.
const SLOWDOWN: f64 = 1.1;

/// Maximum wait after an overload: a peer may be ejected for up to two minutes.
const AGAIN_MAX: Duration = Duration::from_secs(150);

fn ms(times: &Histogram<u64>, quantile: f64) -> f64 {
    hundredths(times.value_at_quantile(quantile) as f64 / 1e6)
}

fn customer<'a>(material: &'a Material, hostname: &str) -> Fallible<&'a Customer> {
    Ok(material.customers.iter().find(|customer| customer.hostname == hostname).ok_or("no such customer")?)
}

/// Requests signatures at a steady rate, whether or not earlier ones are answered; times count from the moment when
/// each request was due.
async fn steady(client: &EdgeClient, request: &SignRequest, per_second: f64, length: Duration) -> Fallible<Load> {
    let start = Instant::now();
    let (mut tick, mut asked, mut open) = (interval(Duration::from_millis(1)), 0.0, JoinSet::new());
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while start.elapsed() < length {
        tick.tick().await;
        // If this loop is late, it sends no more requests than the whole run has.
        while asked < start.elapsed().min(length).as_secs_f64() * per_second {
            let (client, request) = (client.clone(), request.clone());
            open.spawn(async move {
                let asked = Instant::now();
                (client.sign(request).await, asked.elapsed())
            });
            asked += 1.0;
        }
    }
    let mut load = Load { times: histogram(), errors: 0, problem: None, seconds: 0.0 };
    while let Some(answered) = open.join_next().await {
        match answered? {
            (Ok(_), took) => load.times.saturating_record(u64::try_from(took.as_nanos())?),
            (Err(rejection), _) => {
                load.errors += 1;
                load.problem.get_or_insert(rejection.to_string());
            }
        }
    }
    load.seconds = start.elapsed().as_secs_f64();
    Ok(load)
}

/// Measures the distance itself: an echo through the same simulation.
async fn echo() -> Fallible<BoxIo> {
    let listener = SystemNet.listen(([127, 0, 0, 1], 0).into())?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        let Ok((stream, _)) = listener.accept().await else { return };
        let (mut read, mut write) = tokio::io::split(stream);
        // The connection ends with the measurement.
        let _ = tokio::io::copy(&mut read, &mut write).await;
    });
    let (distances, far) = (Arc::new(Distances::default()), FAR.parse::<DataCenterId>()?);
    distances.place(&address, far.clone())?;
    distances.set(far, HOP_US)?;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    Ok(DistantNet::new(Env::system().net, distances, clock).dial(&address).await?)
}

/// A pause of a pseudorandom length, with the kernel's precise timers: the runtime's timers have steps of a
/// millisecond, and requests in step with them would measure the steps.
async fn pause(n: u64) -> Fallible<()> {
    let micros = scatter(n) % PAUSE_US_MAX;
    Ok(tokio::task::spawn_blocking(move || std::thread::sleep(Duration::from_micros(micros))).await?)
}

async fn echoes(mut stream: BoxIo, length: Duration, seed: u64) -> Fallible<Histogram<u64>> {
    let (start, mut times, mut piece) = (Instant::now(), histogram(), [7; 200]);
    while start.elapsed() < length {
        pause(seed + times.len()).await?;
        let asked = Instant::now();
        stream.write_all(&piece).await?;
        stream.flush().await?;
        stream.read_exact(&mut piece).await?;
        times.saturating_record(u64::try_from(asked.elapsed().as_nanos())?);
    }
    Ok(times)
}

async fn signatures(client: EdgeClient, request: SignRequest, length: Duration, seed: u64) -> Fallible<Histogram<u64>> {
    let (start, mut times) = (Instant::now(), histogram());
    while start.elapsed() < length {
        pause(seed + times.len()).await?;
        let asked = Instant::now();
        client.sign(request.clone()).await?;
        times.saturating_record(u64::try_from(asked.elapsed().as_nanos())?);
    }
    Ok(times)
}

async fn overhead(plan: &Plan, material: &Material, near: &Node) -> Fallible<Vec<Value>> {
    let (client, mut rows) = (near.client(), Vec::new());
    client.open().await?;
    for (key, hostname) in [("P-256", "far-p256.example"), ("RSA-2048", "far-rsa.example")] {
        let mut runs = Vec::new();
        for _ in 0..plan.repeats {
            let (mut echoing, mut signing) = (JoinSet::new(), JoinSet::new());
            for n in 0..LOOPS {
                echoing.spawn(echoes(echo().await?, plan.length, n << 32));
                let request = customer(material, hostname)?.request();
                signing.spawn(signatures(client.clone(), request, plan.length, (LOOPS + n) << 32));
            }
            let (mut injected, mut times) = (histogram(), histogram());
            while let Some(one) = echoing.join_next().await {
                injected.add(one??)?;
            }
            while let Some(one) = signing.join_next().await {
                times.add(one??)?;
            }
            let (p50, p99) = (ms(&times, 0.5), ms(&times, 0.99));
            let (injected_p50, injected_p99) = (ms(&injected, 0.5), ms(&injected, 0.99));
            runs.push(json!({ "what": "20 ms away", "key": key, "p50_ms": p50, "p99_ms": p99,
                "per_second": (times.len() as f64 / plan.length.as_secs_f64()).round(),
                "injected_p50_ms": injected_p50, "injected_p99_ms": injected_p99,
                "over_p50_ms": hundredths(p50 - injected_p50), "over_p99_ms": hundredths(p99 - injected_p99) }));
        }
        let mut row = median_of(&runs);
        require(&mut row, "over_p50_ms", OVER_MS.0);
        require(&mut row, "over_p99_ms", OVER_MS.1);
        rows.push(row);
    }
    Ok(rows)
}

/// Waits until the overloaded machine is no longer ejected.
async fn answers_again(client: &EdgeClient, customer: &Customer) -> Fallible<()> {
    let start = Instant::now();
    while let Err(rejection) = client.sign(customer.request()).await {
        if start.elapsed() > AGAIN_MAX {
            return Err(rejection.into());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Measures the maximum rate, and the remaining rate when more signatures are requested.
async fn throughput(plan: &Plan, material: &Material, near: &Node) -> Fallible<Vec<Value>> {
    let (client, mut rows) = (near.client(), Vec::new());
    for (key, hostname) in [("P-256", "far-p256.example"), ("RSA-2048", "far-rsa.example")] {
        let (mut most, mut overloaded) = (Vec::new(), OVERLOADS.map(|_| Vec::new()));
        for _ in 0..plan.repeats {
            let customer = customer(material, hostname)?;
            let load = ask(plan, &client, customer, CLIENTS, true).await;
            clean(&load)?;
            most.push(json!({ "what": "256 in flight", "key": key, "per_second": load.per_second().round(),
                "p50_ms": ms(&load.times, 0.5), "p99_ms": ms(&load.times, 0.99), "errors": load.errors }));
            for ((what, times, _), runs) in OVERLOADS.into_iter().zip(&mut overloaded) {
                let offered = load.per_second() * times;
                let over = steady(&client, &customer.request(), offered, plan.length).await?;
                let ratio = (over.per_second() / load.per_second() * 1000.0).round() / 1000.0;
                runs.push(json!({ "what": what, "key": key, "per_second": over.per_second().round(),
                "offered": offered.round(), "p50_ms": ms(&over.times, 0.5), "p99_ms": ms(&over.times, 0.99),
                "errors": over.errors, "first_error": over.problem, "ratio": ratio }));
                answers_again(&client, customer).await?;
            }
        }
        rows.push(median_of(&most));
        for ((_, _, goodput), runs) in OVERLOADS.into_iter().zip(&overloaded) {
            let mut row = median_of(runs);
            at_least(&mut row, "ratio", goodput);
            rows.push(row);
        }
    }
    Ok(rows)
}

/// A request for the key of a name.
async fn request_for(client: &EdgeClient, hostname: &str, scheme: Scheme) -> Fallible<SignRequest> {
    let found = client.certificates(hostname).await?.pop().ok_or("no certificate")?;
    Ok(SignRequest {
        id: 0,
        zone: found.zone,
        certificate: found.id,
        spki_sha256: found.spki_sha256.as_ref().try_into()?,
        scheme,
        input: Input::certificate_verify(&[7; 32]),
        budget: BUDGET_DEFAULT,
        client: None,
        traceparent: String::new(),
    })
}

/// Measures local signatures together with as many far ones, and only local ones, in turns. These are whole edge nodes,
/// which read their records from the record index.
async fn mixed(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let directory = directory.to_owned();
    let fixture = tokio::task::spawn_blocking(move || {
        let fixture = upload::system(&directory, &["fra", "iad"], |_, _| SLOW_US);
        for (place, policy) in [("local", "country: US"), ("far", "country: DE")] {
            for (key, rsa) in [("p256", false), ("rsa", true)] {
                let name = format!("{place}-{key}.shop.example");
                fixture.upload(&name, &[&name], rsa, policy);
                fixture.await_served(&name);
            }
        }
        fixture
    })
    .await?;
    let (client, mut rows) = (EdgeClient::new(&fixture.edge("iad").socket()), Vec::new());
    for (key, name, scheme) in
        [("P-256", "p256", Scheme::EcdsaSecp256r1Sha256), ("RSA-2048", "rsa", Scheme::RsaPssRsaeSha256)]
    {
        let local = &request_for(&client, &format!("local-{name}.shop.example"), scheme).await?;
        let far = &request_for(&client, &format!("far-{name}.shop.example"), scheme).await?;
        let (mut alone, mut with_remote) = (Vec::new(), Vec::new());
        for _ in 0..plan.repeats {
            // The same number of requests: all of them local, or half of them far.
            let all = steady(&client, local, MIXED_PER_SECOND * 2.0, plan.length).await?;
            let half = steady(&client, local, MIXED_PER_SECOND, plan.length);
            let (half, slow) = tokio::join!(half, steady(&client, far, MIXED_PER_SECOND, plan.length));
            let (half, slow) = (half?, slow?);
            clean(&all).and(clean(&half)).and(clean(&slow))?;
            let row = |what: &str, load: &Load| {
                json!({ "what": what, "key": key, "per_second": load.per_second().round(),
                    "p50_ms": ms(&load.times, 0.5), "p99_ms": ms(&load.times, 0.99) })
            };
            alone.push(row("local, all local", &all));
            let mut mixed = row("local, half 175 ms away", &half);
            mixed["ratio"] = (number(&mixed["p99_ms"]) / ms(&all.times, 0.99)).into();
            with_remote.push(mixed);
        }
        rows.push(median_of(&alone));
        let mut row = median_of(&with_remote);
        row["ratio"] = hundredths(number(&row["ratio"])).into();
        require(&mut row, "ratio", SLOWDOWN);
        rows.push(row);
    }
    Ok(rows)
}

/// Returns the rows of this part.
pub async fn run(plan: &Plan, material: &Material) -> Fallible<Vec<Value>> {
    let (near, far) = (Node::start(material, NEAR).await?, Node::start(material, FAR).await?);
    near.knows(&far, HOP_US).await?;
    plan.progress("remote: 20 ms away");
    let mut rows = overhead(plan, material, &near).await?;
    plan.progress("remote: local signatures during remote ones");
    rows.extend(mixed(plan, &material.directory).await?);
    near.knows(&far, 0).await?;
    plan.progress("remote: as many as can be, and more");
    rows.extend(throughput(plan, material, &near).await?);
    Ok(rows)
}
