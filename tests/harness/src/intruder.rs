//! An intruder on a machine: combines the machine's attribute key with the ciphertexts in its copy of the store,
//! without the check whether the key satisfies the policy.

use cinnabar_abe::{AttributeKey, Ciphertext, danger};

use crate::Fallible;

/// Maximum number of conditions for which every choice is tried.
const CONDITIONS_MAX: usize = 12;

/// Runs the decryption with every choice of a policy's wires, including the transform's own wire; returns how many
/// choices open the ciphertext, and the number of choices.
///
/// # Errors
/// For a policy with too many conditions.
pub fn attack(key: &AttributeKey, ciphertext: &Ciphertext) -> Fallible<(u32, u32)> {
    let wires = ciphertext.policy().conditions();
    if wires > CONDITIONS_MAX {
        return Err("the policy has too many conditions to try every choice".into());
    }
    let (mut opened, mut tried) = (0, 0);
    for choice in 0_u32..1 << (wires + 1) {
        let chosen: Vec<usize> = (0..=wires).filter(|wire| choice >> wire & 1 == 1).collect();
        tried += 1;
        opened += u32::from(danger::open_with_wires(key, ciphertext, &chosen).is_ok());
    }
    Ok((opened, tried))
}
