//! Operations that the shipped commands never use: wildcards, and the algebra without the access check.
//!
//! For the tests, fuzz targets and benchmarks of other crates. Nothing here weakens a key or a ciphertext that exists;
//! but an authority that issued a wildcard would hand out every value of a label at once.

pub mod units;

use std::collections::BTreeMap;

use rand_core::CryptoRng;

use crate::attributes::{Attributes, Value};
use crate::ciphertext::Ciphertext;
use crate::error::Error;
use crate::hash::hash_value;
use crate::secret::SecretBytes;
use crate::tkn20::decapsulate::PointChecks;
use crate::tkn20::keys::{AttributeKey, SystemSecretKey};

/// A known defect that a test can plant, to see that the attacks find it. Never in a release.
#[cfg(debug_assertions)]
#[derive(Debug, Clone, Copy)]
pub enum Defect {
    /// An AND gate gives its first input the whole share.
    AndShare = 1,
    /// Decryption does not compare the ciphertext's id with its seed.
    IdCheck = 2,
}

#[cfg(debug_assertions)]
static PLANTED: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

#[cfg(debug_assertions)]
impl Defect {
    /// Plants the defect in this whole process.
    pub fn plant(self) {
        PLANTED.store(self as u8, std::sync::atomic::Ordering::Relaxed);
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.load(std::sync::atomic::Ordering::Relaxed) == self as u8
    }
}

/// Attributes without any check: labels and values are arbitrary bytes, `wild` labels get every value, later pairs
/// overwrite earlier ones.
pub fn attributes<'a>(
    pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    wild: impl IntoIterator<Item = &'a [u8]>,
) -> Attributes {
    let mut values = BTreeMap::new();
    for (label, value) in pairs {
        values.insert(label.to_vec(), Value::Is(hash_value(value)));
    }
    for label in wild {
        values.insert(label.to_vec(), Value::Wild);
    }
    Attributes::from_values(values)
}

/// Issues a key for any `attributes`, wildcards included.
///
/// # Errors
/// [`Error::TooLong`] past the format's bound; [`Error::BrokenRng`].
pub fn keygen(
    secret: &SystemSecretKey,
    rng: &mut impl CryptoRng,
    attributes: &Attributes,
) -> Result<AttributeKey, Error> {
    secret.keygen_any(rng, attributes)
}

/// Opens with exactly these wires of the policy and no access check; the number of conditions stands for the
/// transform's own wire. Wires whose label the key lacks are left out.
///
/// # Errors
/// [`Error::Malformed`] or [`Error::Rejected`].
pub fn open_with_wires(key: &AttributeKey, ciphertext: &Ciphertext, wires: &[usize]) -> Result<SecretBytes, Error> {
    check_wires(ciphertext, wires.iter().copied())?;
    key.open_with_wires(ciphertext, wires, PointChecks::Sums)
}

pub(crate) fn check_wires(ciphertext: &Ciphertext, mut wires: impl Iterator<Item = usize>) -> Result<(), Error> {
    if wires.any(|wire| wire > ciphertext.policy().conditions()) {
        return Err(Error::Malformed { what: "wire number", at: 0, problem: "the policy has fewer conditions" });
    }
    Ok(())
}

/// The building blocks with which fuzz targets forge ciphertexts, as bytes. Scalars are 32 bytes big-endian.
pub mod primitives {
    use crate::curve::{G1, G1Affine, Scalar};
    use crate::error::Error;
    use crate::hash;

    /// The sum of two uncompressed points of G1's curve, of its subgroup or not.
    ///
    /// # Errors
    /// [`Error::Malformed`] when one is not on the curve.
    pub fn g1_add(a: &[u8; 96], b: &[u8; 96]) -> Result<[u8; 96], Error> {
        let read = |bytes| {
            let problem = "not an uncompressed point of the curve";
            G1Affine::from_bytes_unchecked_subgroup(bytes).ok_or(Error::Malformed { what: "point", at: 0, problem })
        };
        Ok(G1::from(read(a)?).add_affine(&read(b)?).to_affine().to_bytes())
    }

    /// `MAC(key, data)`.
    pub fn mac(key: &[u8; 32], data: &[u8]) -> [u8; 32] {
        *hash::mac(key, data)
    }

    /// The id, the id as a scalar, and the tag key of a seed.
    pub fn expand_seed(seed: &[u8; 72]) -> ([u8; 32], [u8; 32], [u8; 32]) {
        let expanded = hash::expand_seed(seed);
        (*expanded.id, Scalar::from_be_bytes_reduced(&*expanded.id).to_be_bytes(), *expanded.mac_key)
    }
}
