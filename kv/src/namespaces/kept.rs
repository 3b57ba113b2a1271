//! Reads on a node that keeps only some namespaces.
//!
//! Invariant: a read of a namespace that this node does not keep fails. It never reports that a key does not exist.

use cinnabar_kv_api::{codec, namespace};
use cinnabar_runtime::NodeName;

use super::View;
use crate::state::namespace::Namespace;

/// Low bits of `Origin.view`, which depend on the machine. The others depend on the kept namespaces; 0 means all.
const MACHINE_BITS: u32 = 40;

/// A read of a namespace that this node does not keep.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not-kept: this node does not keep namespace {0}: read it at another node, or add it to keep_namespaces")]
pub struct NotKept(NodeName);

/// Do two values of `Origin.view` come from nodes that keep the same namespaces?
pub fn keep_the_same(one: u64, other: u64) -> bool {
    one >> MACHINE_BITS == other >> MACHINE_BITS
}

impl View {
    /// Does this node have the records of a namespace? If not, only its settings are exact.
    pub fn keeps(&self, space: &Namespace) -> bool {
        self.state.selection().keeps(space.name.as_str().as_bytes())
    }

    /// Checks that a key or a prefix is not inside a namespace that this node omits, whether or not that exists.
    ///
    /// # Errors
    /// [`NotKept`].
    pub fn check_kept(&self, key: &[u8]) -> Result<(), NotKept> {
        let selection = self.state.selection();
        let Some(kept) = &selection.kept else { return Ok(()) };
        match namespace::name_of(key) {
            Some(name) if !kept.contains(&name) => Err(NotKept(name)),
            _ => Ok(()),
        }
    }

    /// `Origin.view` in `kv.proto`.
    pub fn digest(&self) -> u64 {
        let of = |kept| super::number(blake3::hash(&codec::encode(1, kept)).as_bytes()) | 1;
        let kept = self.state.selection().kept.as_ref().map_or(0, of);
        (kept << MACHINE_BITS) | (self.viewer.view & ((1 << MACHINE_BITS) - 1))
    }
}
