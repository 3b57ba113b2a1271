//! Challenges of the ACME CA, which the terminators answer.
//!
//! Invariant: a challenge depends on no certificate, policy or key, so every machine has it. It is found only by its
//! exact name, and only until it expires.

use cinnabar_authority_api::records::Challenge;
use cinnabar_authority_api::{Hostname, RecordKey};

use super::RecordIndex;

impl RecordIndex {
    /// SHA-256 of the key authorization for a name, while the name has a usable challenge.
    pub fn challenge(&self, hostname: &Hostname) -> Option<[u8; 32]> {
        self.check().ok()?;
        let (key, inner) = (RecordKey::Challenge(hostname.clone()), self.shared.inner.load());
        let found = self.look_up(&inner, &key, || self.read::<Challenge>(&inner, &key)).ok()?;
        (self.shared.clock.unix_ms() < found.until_ms).then_some(found.digest)
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::records::Content;

    use super::*;
    use crate::fixture::NOW_MS;
    use crate::record_index::tests::served;

    #[test]
    fn only_a_signed_and_unexpired_challenge_is_found_and_it_serves_no_visitor() {
        let (mut world, _) = served();
        let record_index = world.store.record_index(None);
        let of = |name: &str, until_ms| Challenge { hostname: name.parse().unwrap(), digest: [7; 32], until_ms };
        let [live, expired, moved] =
            [of("new.example", u64::MAX), of("old.example", NOW_MS), of("a.example", u64::MAX)];
        let record = world.store.put(live.clone());
        world.store.put(expired.clone());
        world.store.put_raw(&moved.key().to_bytes(), record);
        record_index.catch_up();
        assert_eq!(
            [&live, &expired, &moved].map(|one| record_index.challenge(&one.hostname)),
            [Some([7; 32]), None, None]
        );
        assert!(record_index.serving(&live.hostname).is_err() && record_index.serving(&moved.hostname).is_ok());
        world.store.end::<Challenge>(live.key());
        record_index.catch_up();
        assert_eq!(record_index.challenge(&live.hostname), None);
    }
}
