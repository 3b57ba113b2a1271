//! Signatures. Source: provider-signature(7).
//!
//! There is only the call that gets the whole, unhashed message: the holder of the key checks that it is a handshake.

use std::ffi::{c_char, c_int};
use std::slice;
use std::sync::Arc;

use super::job;
use super::keys::KeyData;
use super::library::{self, Dispatch, guard};
use super::params::{self, Param, Params, TEXT};
use crate::error::{Reason, Result};
use crate::key::{Hash, Key};
use crate::protocol::Response;

pub const FUNCTIONS: &[Dispatch] = dispatch![
    1 => new, 8 => init, 9 => refuse, 10 => refuse, 11 => sign, 16 => free, 17 => duplicate, 20 => set, 21 => settable,
];

/// Our part of an `EVP_MD_CTX`.
#[derive(Clone, Default)]
struct Signing {
    key: Option<Arc<Key>>,
    hash: Option<Hash>,
    is_pss: bool,
}

impl Signing {
    fn scheme(&self) -> Result<(&Key, u16)> {
        let found = self.key.as_deref().and_then(|key| Some((key, key.public.scheme(self.hash, self.is_pss)?)));
        found.ok_or_else(|| Reason::Scheme.because("the hash function or the padding does not fit the key"))
    }

    fn set(&mut self, params: &Params) -> Result<c_int> {
        self.is_pss = match params.setting(c"pad-mode").as_deref() {
            None => self.is_pss,
            Some("pkcs1" | "1") => false,
            Some("pss" | "6") => true,
            Some(other) => return Err(Reason::Scheme.because(format!("padding {other}: use pkcs1 or pss"))),
        };
        match params.setting(c"saltlen").as_deref() {
            None | Some("digest" | "-1") => self.scheme().map(|_| 1),
            Some(other) => Err(Reason::Scheme.because(format!("salt length {other}: use that of the digest"))),
        }
    }
}

extern "C" fn new() -> Option<Box<Signing>> {
    guard(None, || Ok(Some(Box::default())))
}

extern "C" fn duplicate(signing: &Signing) -> Option<Box<Signing>> {
    guard(None, || Ok(Some(Box::new(signing.clone()))))
}

extern "C" fn free(signing: Option<Box<Signing>>) {
    library::free(signing);
}

/// libssl tries this call for each of the client's schemes, and takes the next one after a refusal.
unsafe extern "C" fn init(signing: &mut Signing, hash: *const c_char, data: Option<&KeyData>, params: Params) -> c_int {
    guard(0, || {
        // SAFETY: the name is null or a string.
        let name = unsafe { params::text(hash) }.filter(|name| !name.is_empty());
        let unknown = |name: &str| Reason::Scheme.because(format!("{name}: use SHA-256, SHA-384 or SHA-512"));
        let hash = name.map(|name| Hash::named(&name).ok_or_else(|| unknown(&name))).transpose()?;
        // Without a key, the context starts again with the one that it has.
        if let Some(data) = data {
            *signing = Signing { key: data.key.clone(), ..Signing::default() };
        }
        signing.hash = hash.or(signing.hash);
        signing.set(&params)
    })
}

extern "C" fn set(signing: &mut Signing, params: Params) -> c_int {
    guard(0, || signing.set(&params))
}

extern "C" fn settable() -> *const Param<'static> {
    const LIST: &[Param] = &[Param::described(c"pad-mode", TEXT), Param::described(c"saltlen", TEXT), Param::END];
    LIST.as_ptr()
}

/// For a message in parts, which libssl never has. Without this function, OpenSSL would give no reason.
extern "C" fn refuse() -> c_int {
    guard(0, || Err(Reason::Scheme.because("the key signs only TLS handshakes, in one call of EVP_DigestSign")))
}

/// With a null `output`, it reports only the largest length.
unsafe extern "C" fn sign(
    signing: &Signing,
    output: *mut u8,
    length: *mut usize,
    room: usize,
    message: *const u8,
    message_bytes: usize,
) -> c_int {
    guard(0, || {
        let (key, scheme) = signing.scheme()?;
        let mut written = key.public.signature_bytes_max();
        if !output.is_null() {
            // SAFETY: a message that is not empty has this many bytes.
            let message =
                if message_bytes == 0 { &[] } else { unsafe { slice::from_raw_parts(message, message_bytes) } };
            if room < written {
                return Err(Reason::Scheme.because(format!("the signature needs {written} bytes, and has {room}")));
            }
            let complete = if key.lends_socket { job::complete_on_socket } else { job::complete };
            let response = complete(key.sign(scheme, message)?)?;
            let Response::Signature(signature) = response else { unreachable!("the call checks the kind") };
            // Callers size their buffers by the key, whatever `room` says.
            if !(1..=written).contains(&signature.len()) {
                return Err(Reason::Response.because(format!("a signature of {} bytes", signature.len())));
            }
            written = signature.len();
            // SAFETY: `output` has `room` bytes.
            unsafe { output.copy_from(signature.as_ptr(), written) };
        }
        // SAFETY: it is the caller's variable for this result.
        unsafe { length.write(written) };
        Ok(1)
    })
}
