//! Tests of the authority from outside its crates: its two programs, its pages, and the inputs of its fuzzers.

#[path = "../../fuzz/bodies.rs"]
mod bodies;
mod commands;
mod docs;
mod fuzzed;
#[path = "../../fuzz/seeds.rs"]
mod seeds;
