//! The tests of the public API, as one program.

mod attacks;
mod behaviour;
mod envelope;
mod fixtures;
mod properties;
mod seal;
mod vectors;
