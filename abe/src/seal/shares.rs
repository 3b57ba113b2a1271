//! An operator's key in shares: any `threshold` of them together are the key, fewer reveal nothing about it.
//!
//! Nothing changes for a sealed file: it is closed to the whole key. Source: Shamir, "How to share a secret" (1979),
//! over GF(2^8), byte by byte. Layout: `docs/formats.md#operator-key`.

use rand_core::CryptoRng;
use vsss_rs::Gf256;
use zeroize::Zeroizing;

use super::operator::{FINGERPRINT_BYTES, OperatorSecretKey, read_text, write_text};
use crate::envelope::X25519_BYTES;
use crate::error::Error;
use crate::secret::SecretBytes;

const PREFIX: &str = "cinnabar-operator-share-";
const WHAT: &str = "share of an operator key";
/// Most shares of one key.
pub const SHARES_MAX: u8 = 16;
/// The threshold, the key's fingerprint, the share's number, the share.
const SHARE_BYTES: usize = 1 + FINGERPRINT_BYTES + 1 + X25519_BYTES;

fn malformed(problem: &'static str) -> Error {
    Error::Malformed { what: WHAT, at: 0, problem }
}

impl OperatorSecretKey {
    /// Divides the key into `count` texts, of which any `threshold` together are the key.
    ///
    /// # Errors
    /// [`Error::Malformed`] unless `2 <= threshold <= count <= SHARES_MAX`; [`Error::Rejected`] when the library fails.
    pub fn to_shares(&self, threshold: u8, count: u8, rng: &mut impl CryptoRng) -> Result<Vec<SecretBytes>, Error> {
        if !(2..=count).contains(&threshold) || count > SHARES_MAX {
            return Err(malformed("a key has 2 to 16 shares, and at least 2 of them are needed"));
        }
        let shares = Gf256::split_bytes(threshold.into(), count.into(), self.expose(), rng);
        let shares = Zeroizing::new(shares.map_err(|_| Error::Rejected)?);
        let fingerprint = self.public_key().fingerprint();
        let text = |share: &Vec<u8>| {
            let mut bytes = Zeroizing::new(Vec::with_capacity(SHARE_BYTES));
            bytes.push(threshold);
            bytes.extend_from_slice(fingerprint.as_bytes());
            bytes.extend_from_slice(share);
            SecretBytes(write_text(&bytes, PREFIX))
        };
        Ok(shares.iter().map(text).collect())
    }

    /// Puts the key together. More shares than are needed are no fault.
    ///
    /// # Errors
    /// [`Error::Malformed`] for a text that is no share, too few shares, one that is there twice, or shares of several
    /// keys; it contains no byte of them.
    pub fn from_shares(texts: &[SecretBytes]) -> Result<Self, Error> {
        let read = texts.iter().map(|text| read_text::<SHARE_BYTES>(text.expose(), PREFIX, WHAT));
        let read = read.collect::<Result<Vec<_>, _>>()?;
        let (about, _) = read.first().ok_or_else(|| malformed("none given"))?.split_at(1 + FINGERPRINT_BYTES);
        if read.iter().any(|share| !share.starts_with(about)) {
            return Err(malformed("it belongs to another key than the first one"));
        }
        if read.len() < usize::from(about[0]) {
            return Err(malformed("more shares are needed"));
        }
        let shares: Vec<Vec<u8>> = read.iter().map(|share| share[about.len()..].to_vec()).collect();
        let shares = Zeroizing::new(shares);
        let key = Gf256::combine_bytes(&*shares).map(Zeroizing::new).map_err(|_| malformed("duplicate share"))?;
        let key = Zeroizing::new(<[u8; X25519_BYTES]>::try_from(&key[..]).map_err(|_| malformed("wrong length"))?);
        let key = Self::from_bytes(&key);
        let is_right = key.public_key().fingerprint().as_bytes()[..] == about[1..];
        if is_right { Ok(key) } else { Err(malformed("they do not rebuild the key")) }
    }
}

#[cfg(test)]
mod tests {
    use getrandom::SysRng;
    use rand_core::UnwrapErr;

    use super::*;

    #[test]
    fn only_enough_matching_shares_recover_the_key() {
        let random = &mut UnwrapErr(SysRng);
        let key = OperatorSecretKey::generate(random);
        let shares = key.to_shares(3, 5, random).unwrap();
        let take = |picked: &[usize]| -> Vec<SecretBytes> {
            picked.iter().map(|n| SecretBytes::new(shares[*n].expose().to_vec())).collect()
        };
        for picked in [&[0, 1, 2][..], &[4, 0, 2], &[1, 3, 4], &[0, 1, 2, 3, 4]] {
            assert!(OperatorSecretKey::from_shares(&take(picked)).unwrap() == key, "{picked:?}");
        }
        for picked in [&[][..], &[0], &[0, 4], &[0, 4, 4]] {
            assert!(OperatorSecretKey::from_shares(&take(picked)).is_err(), "{picked:?}");
        }
        let mut mixed = take(&[0, 1]);
        mixed.extend(OperatorSecretKey::generate(random).to_shares(3, 3, random).unwrap().pop());
        assert!(OperatorSecretKey::from_shares(&mixed).is_err(), "a share of another key");
        let mut changed = take(&[0, 1, 2]);
        let mut text = changed[0].expose().to_vec();
        let last = text.len() - 20;
        text[last] = if text[last] == b'0' { b'1' } else { b'0' };
        changed[0] = SecretBytes::new(text);
        assert!(OperatorSecretKey::from_shares(&changed).is_err(), "a lost character");
        for (threshold, count) in [(1, 3), (0, 0), (4, 3), (2, 17)] {
            assert!(key.to_shares(threshold, count, random).is_err(), "{threshold} of {count}");
        }
    }
}
