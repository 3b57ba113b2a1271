//! Certificates by a short digest, at the cost of one pointer each.

use std::collections::BTreeSet;
use std::sync::Arc;

use cinnabar_authority_api::ZoneId;

use super::names::Candidate;
use crate::digest::sha256;

/// Certificates by a digest, then by zone and id. No entry lacks a certificate; `None` only starts a range.
#[derive(Debug, Default)]
pub(super) struct Lookup<D>(BTreeSet<(D, Option<Arc<Candidate>>)>);

impl<D: Ord + Copy> Lookup<D> {
    pub(super) fn add(&mut self, digest: D, candidate: &Arc<Candidate>) {
        self.0.insert((digest, Some(candidate.clone())));
    }

    pub(super) fn remove(&mut self, digest: D, candidate: &Arc<Candidate>) {
        self.0.remove(&(digest, Some(candidate.clone())));
    }

    /// The lowest digest in use that is not below this one.
    pub(super) fn first_from(&self, digest: D) -> Option<D> {
        self.0.range((digest, None)..).next().map(|entry| entry.0)
    }

    /// The certificates with this digest.
    pub(super) fn of(&self, digest: D) -> impl Iterator<Item = &Candidate> {
        let same = self.0.range((digest, None)..).take_while(move |entry| entry.0 == digest);
        same.filter_map(|entry| entry.1.as_deref())
    }
}

/// The first `N` bytes of SHA-256, at most 32.
pub(super) fn short_digest<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let whole = sha256(bytes);
    std::array::from_fn(|at| whole[at])
}

/// A short digest of a zone and a digest.
pub(super) fn in_zone<const N: usize>(zone: &ZoneId, digest: &[u8; 32]) -> [u8; N] {
    short_digest(&[&digest[..], zone.as_str().as_bytes()].concat())
}
