//! Failpoints: a test can end a process before or after a named step, like a crash.
//!
//! Flow: each step of a rotation that stores a result runs in [`step`], or in [`step_now`] if it blocks. The test names
//! one point in the environment, `before STEP` or `after STEP`; the process that reaches it aborts at once. A simulator
//! names the points of its hosts ([`simulation::reach`]). Invariant: only builds with debug assertions have failpoints.
//! In a release build, a step only does its work.

#[cfg(debug_assertions)]
use cinnabar_runtime::simulation;

/// The environment variable that names the point. It does not begin with `CINNABAR_`, the prefix for keys of the
/// configuration.
#[cfg(debug_assertions)]
const VARIABLE: &str = "AUTHORITY_ENDS";

/// Runs a step.
///
/// # Errors
/// The errors of its work; the point after the step is then not reached.
pub async fn step<T, E>(name: &'static str, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    reach("before", name);
    let done = work.await?;
    reach("after", name);
    Ok(done)
}

/// Runs a step that blocks.
///
/// # Errors
/// As [`step`].
pub fn step_now<T, E>(name: &'static str, work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    reach("before", name);
    let done = work()?;
    reach("after", name);
    Ok(done)
}

/// Aborts the process if the environment names this point.
#[cfg(debug_assertions)]
fn reach(place: &str, name: &str) {
    if simulation::is_on() {
        return simulation::reach(&format!("{place} {name}"));
    }
    static WANTED: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| std::env::var(VARIABLE).ok());
    let is_wanted = |point: &String| point.split_once(' ') == Some((place, name));
    if WANTED.as_ref().is_some_and(is_wanted) {
        std::process::abort();
    }
}

#[cfg(not(debug_assertions))]
fn reach(_: &str, _: &str) {}
