//! Length of long tests: short in `cargo test`, and set by the environment in `make storm`.

use std::env;

/// The number in an environment variable, or `short` if it is not set.
///
/// # Panics
/// If the variable contains no number.
pub fn scale(variable: &str, short: u64) -> u64 {
    match env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|error| panic!("{variable}={text:?}: {error}")),
        Err(_) => short,
    }
}

/// Seed of all choices. It is printed, so that a failing test shows it; the variable `SEED` repeats the choices.
pub fn seed(short: u64) -> u64 {
    let seed = scale("SEED", short);
    eprintln!("SEED={seed}");
    seed
}
