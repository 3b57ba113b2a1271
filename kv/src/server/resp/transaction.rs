//! The commands between `MULTI` and `EXEC`.
//!
//! Invariant: a transaction with a refused command executes nothing, and holds at most [`TRANSACTION_BYTES_MAX`].

use super::failure::Failure;
use super::limits::TRANSACTION_BYTES_MAX;
use super::parser::Args;

/// Queued commands, as the client sent them.
#[derive(Debug, Default)]
pub struct Transaction {
    bytes: Vec<u8>,
    commands: usize,
    aborted: bool,
}

impl Transaction {
    /// Adds a command.
    pub fn queue(&mut self, args: Args<'_>) -> Result<(), Failure> {
        if self.bytes.len() + args.raw().len() > TRANSACTION_BYTES_MAX {
            return Err(Failure::Limit("a transaction", TRANSACTION_BYTES_MAX, "bytes of commands"));
        }
        self.bytes.extend_from_slice(args.raw());
        self.commands += 1;
        Ok(())
    }

    /// Notes that a command was refused.
    pub fn abort(&mut self) {
        *self = Self { aborted: true, ..Self::default() };
    }

    /// The transaction, unless one of its commands was refused.
    pub fn checked(self) -> Result<Self, Failure> {
        if self.aborted { Err(Failure::Aborted) } else { Ok(self) }
    }

    /// The commands, one after the other.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Number of commands.
    pub fn commands(&self) -> usize {
        self.commands
    }
}
