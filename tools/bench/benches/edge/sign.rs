//! Signatures per second of processor time, with every core busy: with only aws-lc-rs, and through the signer's queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKey, KeySize};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use cinnabar_authority_api::ZoneId;
use cinnabar_edge::signer::{Lane, SignMetrics, Signer, SigningKey, Work};
use cinnabar_edge_api::{Input, Rejection, Scheme};
use cinnabar_harness::machine::cpus;
use cinnabar_runtime::Clock;
use cinnabar_runtime::env::SystemClock;
use serde_json::{Value, json};

use crate::tables::at_least;
use crate::{Fallible, Plan};

/// Minimum rate through the queues, as a share of the library's own rate.
pub const SHARE: f64 = 0.9;
const CALLERS: usize = 64;

/// Processor time of this process, in seconds: other processes on the machine do not change it.
fn used() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn rate(signed: u64, since: f64) -> f64 {
    signed as f64 / (used() - since)
}

/// Measures only the library, on every core: signatures per second of processor time.
pub fn raw(span: Duration, key: &Arc<SigningKey>, scheme: Scheme, input: &Input) -> f64 {
    let (stop, signed, start) = (AtomicBool::new(false), AtomicU64::new(0), used());
    std::thread::scope(|scope| {
        for _ in 0..cpus() {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    key.sign(scheme, input).expect("the key is of the scheme's kind");
                    signed.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        std::thread::sleep(span);
        stop.store(true, Ordering::Relaxed);
    });
    rate(signed.into_inner(), start)
}

fn queued(span: Duration, signer: &Arc<Signer>, work: impl Fn() -> Work + Clone + Send + 'static) -> Fallible<f64> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(cpus()).enable_time().build()?;
    runtime.block_on(async {
        let (start, before, mut callers) = (SystemClock.now(), used(), Vec::new());
        for _ in 0..CALLERS {
            let (signer, work) = (signer.clone(), work.clone());
            callers.push(tokio::spawn(async move {
                let mut signed = 0u64;
                while SystemClock.now() - start < span {
                    signer.sign(work()).await?;
                    signed += 1;
                    tokio::task::yield_now().await;
                }
                Ok::<u64, Rejection>(signed)
            }));
        }
        let mut signed = 0;
        for caller in callers {
            signed += caller.await??;
        }
        Ok(rate(signed, before))
    })
}

/// The median.
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Keys for the measurements: RSA-2048 and P-256, newly generated.
pub fn keys() -> Fallible<[(&'static str, Scheme, Arc<SigningKey>); 2]> {
    let rsa = RsaKey::generate(KeySize::Rsa2048)?;
    let rsa = AsDer::<Pkcs8V1Der<'_>>::as_der(&rsa)?;
    let p256 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new())?;
    Ok([
        ("RSA-2048", Scheme::RsaPssRsaeSha256, Arc::new(SigningKey::from_pkcs8(rsa.as_ref())?)),
        ("P-256", Scheme::EcdsaSecp256r1Sha256, Arc::new(SigningKey::from_pkcs8(p256.as_ref())?)),
    ])
}

/// Returns the rows of this part.
pub fn run(plan: &Plan) -> Fallible<Vec<Value>> {
    let (span, rounds) = (plan.length / 8, plan.repeats + 2);
    let signer = Arc::new(Signer::start(cpus(), Arc::new(SystemClock), &SignMetrics::new())?);
    let mut rows = Vec::new();
    for (name, scheme, key) in keys()? {
        let input = Input::certificate_verify(&[7; 32]);
        let mut figures: [Vec<f64>; 3] = Default::default();
        for _ in 0..rounds {
            figures[0].push(raw(span, &key, scheme, &input));
            for (n, lane) in [(1, Lane::Local), (2, Lane::Forwarded)] {
                let (key, input) = (key.clone(), input.clone());
                let deadline = SystemClock.now() + Duration::from_secs(60);
                let zone: ZoneId = "shop".parse()?;
                let work =
                    move || Work { zone: zone.clone(), key: key.clone(), scheme, input: input.clone(), deadline, lane };
                figures[n].push(queued(span, &signer, work)?);
            }
        }
        let [alone, local, forwarded] = figures.map(median);
        for (lane, figure) in [("local", local), ("forwarded", forwarded)] {
            let mut row = json!({ "key": name, "lane": lane, "raw_per_cpu_s": alone.round(),
                "per_cpu_s": figure.round(), "share": (1000.0 * figure / alone).round() / 1000.0 });
            at_least(&mut row, "share", SHARE);
            rows.push(row);
        }
    }
    Ok(rows)
}
