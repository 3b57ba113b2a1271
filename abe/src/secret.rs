//! Secret bytes as a type: wiped on drop, compared in constant time, never printed, never copied by accident; and the
//! stack of an operation that handles secrets, which is wiped behind it.

use std::fmt;

use zeroize::{Zeroizing, zeroize_stack};

/// Bytes of stack that are wiped behind an operation. The deepest copies of a number were found 21 KiB down.
const STACK_BYTES: usize = 64 * 1024;

/// Runs `work`, then wipes the stack that it used.
///
/// Numbers are copied from frame to frame, and neither the compiler nor the libraries wipe what they leave there. The
/// result of `work` is moved through this frame and the caller's, so its secrets must be in boxes.
pub(crate) fn on_wiped_stack<T>(work: impl FnOnce() -> T) -> T {
    // Separate frames below this one, like those of the wiping.
    #[inline(never)]
    fn below<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
    let result = below(work);
    zeroize_stack::<STACK_BYTES>();
    result
}

/// Secret bytes of any length. The length itself is not secret.
///
/// Not `Clone` and not serialisable on purpose; [`SecretBytes::expose`] marks every place that reads them.
pub struct SecretBytes(pub(crate) Zeroizing<Vec<u8>>);

impl SecretBytes {
    /// Takes over a buffer; it is wiped when this value is dropped.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// The bytes themselves. Do not copy them into anything that is not wiped.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Is the length 0?
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretBytes({} bytes, redacted)", self.len())
    }
}

/// Gives a secret type constant-time equality over bytes that encode its whole value (not over their number).
macro_rules! constant_time_eq {
    ($type:ident, $value:ident => $bytes:expr) => {
        impl subtle::ConstantTimeEq for $type {
            fn ct_eq(&self, other: &Self) -> subtle::Choice {
                let [own, others] = [self, other].map(|$value| $bytes);
                subtle::ConstantTimeEq::ct_eq(AsRef::<[u8]>::as_ref(&own), AsRef::<[u8]>::as_ref(&others))
            }
        }

        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                subtle::ConstantTimeEq::ct_eq(self, other).into()
            }
        }

        impl Eq for $type {}
    };
}
pub(crate) use constant_time_eq;

/// Gives a secret type a `Debug` that prints its name and nothing of it.
macro_rules! redacted_debug {
    ($type:ident) => {
        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!(stringify!($type), "(redacted)"))
            }
        }
    };
}
pub(crate) use redacted_debug;

constant_time_eq!(SecretBytes, secret => secret.expose());
