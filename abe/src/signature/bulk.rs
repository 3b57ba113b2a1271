//! Verification of many signatures of one key, with precomputed multiples of the key and of the base point.
//!
//! Both points of the verification equation are fixed, so each product is a sum of 32 entries of a table, without any
//! doubling. Each signature is still checked separately, by the equation without the cofactor.
//! Invariant: a signature is accepted exactly if [`RecordVerifyingKey::verify`] accepts it. All inputs are public.
//! Source: RFC 8032 §5.1.7.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};

use curve25519_dalek::constants::ED25519_BASEPOINT_POINT;
use curve25519_dalek::traits::Identity;
use curve25519_dalek::{EdwardsPoint, Scalar};
use ed25519_dalek::Signature;
use sha2::{Digest, Sha512};

use super::{RecordVerifyingKey, read_signature, signed_bytes};
use crate::error::Error;

/// Signatures that are verified without tables. Building the tables takes about as long as a hundred of them.
const USES_WITHOUT_TABLES: usize = 512;
/// Values of one byte of a scalar.
const BYTE_VALUES: usize = 256;

static BASE: LazyLock<Multiples> = LazyLock::new(|| Multiples::of(ED25519_BASEPOINT_POINT));

/// A verifying key that builds tables of 1.25 MiB once it is used often. All keys share one more table.
pub struct BulkVerifyingKey {
    key: RecordVerifyingKey,
    uses: AtomicUsize,
    /// Multiples of the negated key.
    multiples: OnceLock<Multiples>,
}

impl BulkVerifyingKey {
    /// As [`RecordVerifyingKey::verify`].
    ///
    /// # Errors
    /// As [`RecordVerifyingKey::verify`].
    pub fn verify(&self, domain: &str, record: &[u8], signature: &[u8]) -> Result<(), Error> {
        if self.multiples.get().is_none() && self.uses.fetch_add(1, Ordering::Relaxed) < USES_WITHOUT_TABLES {
            return self.key.verify(domain, record, signature);
        }
        let signature = read_signature(signature)?;
        self.accepts(&signed_bytes(domain, record)?, &signature).then_some(()).ok_or(Error::BadSignature)
    }

    fn accepts(&self, message: &[u8], signature: &Signature) -> bool {
        let Some(s) = Option::<Scalar>::from(Scalar::from_canonical_bytes(*signature.s_bytes())) else { return false };
        let k = challenge(signature.r_bytes(), self.key.0.as_bytes(), message);
        let multiples = self.multiples.get_or_init(|| Multiples::of(-self.key.0.to_edwards()));
        let r = BASE.mul_vartime(&s) + multiples.mul_vartime(&k);
        // No `RecordVerifyingKey` is of low order. Equal bytes prove that the signature has a canonical point.
        !r.is_small_order() && r.compress().as_bytes() == signature.r_bytes()
    }
}

impl From<RecordVerifyingKey> for BulkVerifyingKey {
    fn from(key: RecordVerifyingKey) -> Self {
        Self { key, uses: AtomicUsize::new(0), multiples: OnceLock::new() }
    }
}

impl fmt::Debug for BulkVerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.key, f)
    }
}

/// The point times `value * 256^place`, at position `256 * place + value`.
struct Multiples(Vec<EdwardsPoint>);

impl Multiples {
    fn of(point: EdwardsPoint) -> Self {
        let places = Scalar::ZERO.as_bytes().len();
        let (mut multiples, mut unit) = (Vec::with_capacity(places * BYTE_VALUES), point);
        for _ in 0..places {
            let mut sum = EdwardsPoint::identity();
            for _ in 0..BYTE_VALUES {
                multiples.push(sum);
                sum += unit;
            }
            unit = sum;
        }
        Self(multiples)
    }

    fn mul_vartime(&self, scalar: &Scalar) -> EdwardsPoint {
        let bytes = scalar.as_bytes().iter().enumerate();
        bytes.map(|(place, value)| &self.0[place * BYTE_VALUES + usize::from(*value)]).sum()
    }
}

/// The scalar k of the verification equation.
fn challenge(r: &[u8; 32], key: &[u8; 32], message: &[u8]) -> Scalar {
    let hash: [u8; 64] = Sha512::new().chain_update(r).chain_update(key).chain_update(message).finalize().into();
    Scalar::from_bytes_mod_order_wide(&hash)
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::EIGHT_TORSION;

    use super::*;
    use crate::signature::RecordSigningKey;

    #[test]
    fn tables_change_no_answer_for_genuine_and_altered_signatures() {
        let signer = RecordSigningKey::from_bytes(&[7; 32]);
        let (plain, bulk) = (signer.verifying_key(), BulkVerifyingKey::from(signer.verifying_key()));
        for n in 0..USES_WITHOUT_TABLES {
            let record = n.to_le_bytes();
            let mut signature = signer.sign("cert", &record).unwrap();
            assert_eq!(bulk.verify("cert", &record, &signature), Ok(()));
            assert_eq!(bulk.verify("sni", &record, &signature), Err(Error::BadSignature));
            signature[n % 65] ^= 1 << (n / 65);
            assert!(plain.verify("cert", &record, &signature).is_err());
            assert_eq!(bulk.verify("cert", &record, &signature), plain.verify("cert", &record, &signature));
        }
        assert!(bulk.multiples.get().is_some());
    }

    /// Only the owner of a key can make these. Verifiers of Ed25519 are known to disagree about them.
    #[test]
    fn tables_change_no_answer_for_points_of_low_or_mixed_order_and_for_a_large_s() {
        let (secret, mut accepted) = (Scalar::from(12_345_u64), 0);
        for in_key in [EIGHT_TORSION[0], EIGHT_TORSION[1]] {
            let public = (EdwardsPoint::mul_base(&secret) + in_key).compress().to_bytes();
            let bulk = BulkVerifyingKey::from(RecordVerifyingKey::from_bytes(&public).unwrap());
            for (nonce, in_r) in (0..8_u64).flat_map(|nonce| EIGHT_TORSION.map(|in_r| (Scalar::from(nonce), in_r))) {
                let r = (EdwardsPoint::mul_base(&nonce) + in_r).compress().to_bytes();
                let s = nonce + challenge(&r, &public, b"record") * secret;
                for s in [s.to_bytes(), plus_order(s)] {
                    let signature = Signature::from_components(r, s);
                    let strict = bulk.key.0.verify_strict(b"record", &signature).is_ok();
                    assert_eq!(bulk.accepts(b"record", &signature), strict);
                    accepted += usize::from(strict);
                }
            }
        }
        assert!((7..64).contains(&accepted), "{accepted}");
    }

    /// Another encoding of the same scalar.
    fn plus_order(scalar: Scalar) -> [u8; 32] {
        let (mut bytes, mut carry) = (scalar.to_bytes(), 1_u16);
        for (byte, added) in bytes.iter_mut().zip((-Scalar::ONE).to_bytes()) {
            let [low, high] = (u16::from(*byte) + u16::from(added) + carry).to_le_bytes();
            (*byte, carry) = (low, u16::from(high));
        }
        bytes
    }
}
