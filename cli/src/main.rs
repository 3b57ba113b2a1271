//! `cinnabar`: the command line, the store and the edge node; each command is a file in `commands/`.
//!
//! Exit codes: 0 done, 1 failed, 2 wrong usage, 3 no node answered, 4 not permitted, 5 not found or conflict, 6 policy
//! refused; a process of the store 64 for its configuration and 74 for its disk.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

mod commands;

use std::process::ExitCode;

use cinnabar_runtime::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    cinnabar_runtime::cli::main(commands::run)
}
