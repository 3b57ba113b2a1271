//! The tests of the public API. They use private items only through [`internals`].

mod attacks;
mod behaviour;
mod envelope;
mod fixtures;
mod internals;
mod properties;
mod seal;
mod vectors;
