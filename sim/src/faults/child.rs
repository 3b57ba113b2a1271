//! Runs one history in its own process, so that its memory holds nothing of another history, and all its randomness
//! comes from the seed.
//!
//! The standard library's hash maps, tokio and openraft's timeouts take random numbers from the operating system.
//! `mad-turmoil` replaces that source with a seeded generator, once per process. It also replaces the clocks.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use metrics_exporter_prometheus::PrometheusBuilder;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Signal, set_parent_process_death_signal};

use super::input::Input;
use super::planted::Defect;
use super::run::{Verdict, run};
use super::trace::Trace;

/// Stack of the simulation, in bytes: unoptimised production code needs more than a runtime thread's usual stack.
const STACK_BYTES: usize = 64 << 20;

/// Message of the first task that panicked.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

fn take_panic() -> Option<String> {
    PANIC.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Metrics use a clock that is calibrated once per process: the calibration reads the time until it has advanced, and
/// simulated time never advances meanwhile. So it happens here, while another thread advances the time.
fn calibrate_metrics() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let (handle, done) = (runtime.handle().clone(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _inside = handle.enter();
            drop(PrometheusBuilder::new().build_recorder());
            done.store(true, Ordering::Release);
        });
        runtime.block_on(async {
            while !done.load(Ordering::Acquire) {
                tokio::time::advance(Duration::from_millis(100)).await;
            }
        });
    });
    Ok(())
}

fn simulate(input: &Input, trace: &Trace, planted: Option<Defect>) -> anyhow::Result<Verdict> {
    std::panic::set_hook(Box::new(|panic| {
        PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(panic.to_string());
    }));
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    calibrate_metrics()?;
    planted.iter().for_each(|defect| defect.plant());
    run(input, trace, take_panic, planted)
}

/// Reads an input, runs it, and writes its verdict.
///
/// # Errors
/// If the input cannot be read, or the simulation cannot be set up.
pub fn main(trace_file: Option<&Path>, planted: Option<Defect>, log: Option<&str>) -> anyhow::Result<()> {
    // The end of the runner also ends this history.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    let input: Input = serde_json::from_str(&text).context("the input")?;
    // Before the seed is set: a history must be the same with and without logs.
    if let Some(filter) = log {
        super::log::show(filter)?;
    }
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(input.seed));
    super::entropy::seed_aws_lc();
    let trace = Trace::default();
    let tape = trace.clone();
    // The hash maps of a new thread get keys from this seed.
    let simulating = std::thread::Builder::new().stack_size(STACK_BYTES);
    let simulating = simulating.spawn(move || simulate(&input, &tape, planted))?;
    let verdict = simulating
        .join()
        .map_err(|_| anyhow::anyhow!("the simulator itself panicked: {}", take_panic().unwrap_or_default()))?;
    if let Some(path) = trace_file {
        trace.write(path)?;
    }
    let mut out = std::io::stdout().lock();
    serde_json::to_writer(&mut out, &verdict?)?;
    out.flush()?;
    Ok(())
}
