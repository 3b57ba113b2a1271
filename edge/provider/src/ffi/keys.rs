//! Key management. Source: provider-keymgmt(7).
//!
//! Invariant: an export that includes the private half fails, and so does an import of any key but ours. OpenSSL
//! therefore signs with our keys here, and with the server's other keys elsewhere.

use std::ffi::{CStr, c_char, c_int};
use std::ptr;
use std::sync::Arc;

use super::library::{self, Dispatch, Opaque, guard};
use super::params::{Callback, INTEGER, OCTETS, Param, Params, TEXT, UNSIGNED, native};
use crate::error::Reason;
use crate::key::{Key, Public};
use crate::pool::Pool;
use crate::uri::Kind;

/// The kinds, by the parameter `K` of generic functions.
pub const KINDS: [Kind; 3] = [Kind::Ecdsa, Kind::Rsa, Kind::Ed25519];
/// `OSSL_KEYMGMT_SELECT_PRIVATE_KEY`.
pub const PRIVATE: c_int = 1;
/// `OSSL_KEYMGMT_SELECT_PUBLIC_KEY`.
const PUBLIC: c_int = 2;

/// Our part of an `EVP_PKEY`.
#[derive(Clone)]
pub struct KeyData {
    pub pool: Arc<Pool>,
    /// `None` between `new` and `import`.
    pub key: Option<Arc<Key>>,
}

pub const fn functions<const K: usize>() -> &'static [Dispatch] {
    dispatch![
        1 => new, 8 => load, 10 => free, 11 => get, 12 => gettable, 20 => signature_name::<K>, 21 => has, 23 => matches,
        40 => import::<K>, 41 => importable, 42 => export, 43 => gettable, 44 => duplicate,
    ]
}

extern "C" fn new(pool: &Arc<Pool>) -> Option<Box<KeyData>> {
    guard(None, || Ok(Some(Box::new(KeyData { pool: pool.clone(), key: None }))))
}

/// `reference` is the one that `loaders::deliver` has passed to its callback.
extern "C" fn load(reference: &KeyData, size: usize) -> Option<Box<KeyData>> {
    guard(None, || Ok((size == size_of::<KeyData>()).then(|| Box::new(reference.clone()))))
}

extern "C" fn duplicate(data: &KeyData, selection: c_int) -> Option<Box<KeyData>> {
    // A copy of only the public half must not sign.
    guard(None, || Ok((selection & PRIVATE != 0).then(|| Box::new(data.clone()))))
}

extern "C" fn free(data: Option<Box<KeyData>>) {
    library::free(data);
}

extern "C" fn signature_name<const K: usize>(operation: c_int) -> *const c_char {
    if operation == 12 && KINDS[K] == Kind::Ecdsa { c"ECDSA".as_ptr() } else { ptr::null() }
}

extern "C" fn has(data: Option<&KeyData>, _selection: c_int) -> c_int {
    data.is_some_and(|data| data.key.is_some()).into()
}

extern "C" fn matches(one: &KeyData, other: &KeyData, selection: c_int) -> c_int {
    guard(0, || {
        let (Some(one), Some(other)) = (&one.key, &other.key) else { return Ok(0) };
        let only_parameters = selection & (PRIVATE | PUBLIC) == 0;
        Ok((one.public == other.public || only_parameters && group(&one.public) == group(&other.public)).into())
    })
}

extern "C" fn import<const K: usize>(data: &mut KeyData, _selection: c_int, params: Params) -> c_int {
    guard(0, || {
        // OpenSSL also offers us other keys, to compare them. That is no error.
        let Some(uri) = params.bytes(c"cinnabar-uri").map(String::from_utf8_lossy) else { return Ok(0) };
        let mut key = Key::from_uri(&data.pool, &uri, params.bytes(c"cinnabar-spki").unwrap_or_default())?;
        if key.public.kind() != KINDS[K] {
            return Err(Reason::Key.because(format!("{uri}: cinnabar-spki is a key of another algorithm")));
        }
        key.lends_socket = params.setting(c"cinnabar-lend-socket").is_some_and(|value| value == "1");
        data.key = Some(Arc::new(key));
        Ok(1)
    })
}

extern "C" fn importable() -> *const Param<'static> {
    const LIST: &[Param] = &[
        Param::described(c"cinnabar-uri", TEXT),
        Param::described(c"cinnabar-spki", OCTETS),
        Param::described(c"cinnabar-lend-socket", INTEGER),
        Param::END,
    ];
    LIST.as_ptr()
}

unsafe extern "C" fn export(data: &KeyData, selection: c_int, callback: Callback, argument: Opaque) -> c_int {
    guard(0, || {
        let Some(key) = data.key.as_ref().filter(|_| selection & PRIVATE == 0) else { return Ok(0) };
        let (n, e);
        let mut list = Vec::from_iter(group(&key.public).map(|name| Param::text(c"group", name)));
        match &key.public {
            _ if selection & PUBLIC == 0 => {}
            Public::P256(bytes) | Public::P384(bytes) | Public::Ed25519(bytes) => {
                list.push(Param::bytes(c"pub", OCTETS, bytes));
            }
            Public::Rsa { modulus, exponent } => {
                (n, e) = (native(modulus, modulus.len()), native(exponent, exponent.len()));
                list.extend([Param::bytes(c"n", UNSIGNED, &n), Param::bytes(c"e", UNSIGNED, &e)]);
            }
        }
        list.push(Param::END);
        // SAFETY: the list has its end, and the argument belongs to the callback.
        Ok(unsafe { callback(list.as_ptr(), argument) })
    })
}

extern "C" fn get(data: &KeyData, mut params: Params) -> c_int {
    guard(0, || {
        let Some(public) = data.key.as_ref().map(|key| &key.public) else { return Ok(0) };
        let is_set = params.set_number(c"bits", public.bits())
            && params.set_number(c"security-bits", public.security_bits())
            && params.set_number(c"max-size", public.signature_bytes_max())
            && group(public).is_none_or(|name| params.set_text(c"group", name))
            && match public {
                Public::P256(point) | Public::P384(point) => {
                    params.set_text(c"default-digest", c"SHA256")
                        && params.set_text(c"point-format", c"uncompressed")
                        && params.set_octets(c"pub", point)
                }
                Public::Rsa { modulus, exponent } => {
                    params.set_text(c"default-digest", c"SHA256")
                        && params.set_unsigned(c"n", modulus)
                        && params.set_unsigned(c"e", exponent)
                }
                Public::Ed25519(bytes) => params.set_text(c"mandatory-digest", c"") && params.set_octets(c"pub", bytes),
            };
        Ok(is_set.into())
    })
}

extern "C" fn gettable() -> *const Param<'static> {
    const LIST: &[Param] = &[
        Param::described(c"bits", INTEGER),
        Param::described(c"security-bits", INTEGER),
        Param::described(c"max-size", INTEGER),
        Param::described(c"default-digest", TEXT),
        Param::described(c"mandatory-digest", TEXT),
        Param::described(c"group", TEXT),
        Param::described(c"point-format", TEXT),
        Param::described(c"pub", OCTETS),
        Param::described(c"n", UNSIGNED),
        Param::described(c"e", UNSIGNED),
        Param::END,
    ];
    LIST.as_ptr()
}

fn group(public: &Public) -> Option<&'static CStr> {
    match public {
        Public::P256(_) => Some(c"prime256v1"),
        Public::P384(_) => Some(c"secp384r1"),
        Public::Rsa { .. } | Public::Ed25519(_) => None,
    }
}
