//! The two sources of keys: a decoder for stubs, and a store for `cinnabar:HOSTNAME`.
//!
//! Source: provider-decoder(7), provider-storemgmt(7), provider-object(7).

use std::ffi::{c_char, c_int};
use std::sync::Arc;
use std::{ptr, slice, vec};

use zeroize::Zeroizing;

use super::job;
use super::keys::{KINDS, KeyData, PRIVATE};
use super::library::{self, Dispatch, Opaque, guard, library};
use super::params::{self, Callback, OCTETS, Param};
use crate::call::Call;
use crate::error::Reason;
use crate::key::Key;
use crate::limits::STUB_BYTES_MAX;
use crate::pool::Pool;
use crate::protocol::{Request, Response};
use crate::uri::{Kind, Uri};

/// `OSSL_OBJECT_PKEY`.
const KEY: c_int = 2;
/// `OSSL_OBJECT_CERT`.
const CERTIFICATE: c_int = 3;

// === stubs ===

pub const fn decoder<const K: usize>() -> &'static [Dispatch] {
    dispatch![1 => borrow_provider, 2 => succeed, 10 => decodes, 11 => decode::<K>, 20 => refuse]
}

extern "C" fn borrow_provider(pool: &Arc<Pool>) -> &Arc<Pool> {
    pool
}

extern "C" fn succeed() -> c_int {
    1
}

extern "C" fn refuse() -> c_int {
    0
}

extern "C" fn decodes(_: &Arc<Pool>, selection: c_int) -> c_int {
    (selection == 0 || selection & PRIVATE != 0).into()
}

/// Success without a call of `callback` leaves the input to other decoders.
unsafe extern "C" fn decode<const K: usize>(
    pool: &Arc<Pool>,
    input: Opaque,
    _selection: c_int,
    callback: Callback,
    argument: Opaque,
) -> c_int {
    guard(0, || {
        // The input may be one of the server's own private keys.
        let (mut der, mut length) = (Zeroizing::new(vec![0; STUB_BYTES_MAX]), 0);
        while let Some(room) = der.get_mut(length..).filter(|room| !room.is_empty()) {
            let mut read = 0;
            // SAFETY: `input` is a core BIO, and `room` has this many bytes.
            if unsafe { (library().core_read)(input, room.as_mut_ptr(), room.len(), &mut read) } != 1 || read == 0 {
                break;
            }
            length += read;
        }
        let key = Key::from_stub(pool, &der[..length]).transpose()?.filter(|key| key.public.kind() == KINDS[K]);
        // SAFETY: the argument belongs to the callback.
        Ok(key.map_or(1, |key| unsafe { deliver(pool, key, callback, argument) }))
    })
}

// === host names ===

pub const STORE: &[Dispatch] = dispatch![1 => open, 4 => succeed, 5 => load, 6 => is_at_end, 7 => close];

/// The objects of a name that were not loaded yet: the key, then the chain.
struct Store {
    pool: Arc<Pool>,
    key: Option<Key>,
    chain: vec::IntoIter<Vec<u8>>,
}

unsafe extern "C" fn open(pool: &Arc<Pool>, text: *const c_char) -> Option<Box<Store>> {
    guard(None, || {
        // SAFETY: the URI is a string.
        let text = unsafe { params::text(text) }.unwrap_or_default();
        let uri = Uri::parse(&text)?;
        if uri.certificate.is_some() {
            return Err(Reason::Key.because(format!("{text}: outside a stub, write `cinnabar:HOSTNAME`")));
        }
        let socket = pool.socket(&uri);
        let call = Call::new(pool.clone(), socket.clone(), Request::Certificates { hostname: uri.name });
        let Response::Certificates(found) = job::complete(call)? else { unreachable!("the call checks the kind") };
        // Separate lookups of key and certificate must choose the same kind.
        let found = found.into_iter().filter(|found| uri.kind.is_none_or(|kind| found.kind == kind as u64));
        let found = found.min_by_key(|found| found.kind).ok_or_else(|| Reason::NoCertificate.because(&text))?;
        let key = Some(Key::from_certificate(pool, socket, &found)?);
        Ok(Some(Box::new(Store { pool: pool.clone(), key, chain: found.chain.into_iter() })))
    })
}

unsafe extern "C" fn load(store: &mut Store, callback: Callback, argument: Opaque) -> c_int {
    guard(0, || {
        if let Some(key) = store.key.take() {
            // SAFETY: the argument belongs to the callback.
            return Ok(unsafe { deliver(&store.pool, key, callback, argument) });
        }
        let Some(der) = store.chain.next() else { return Ok(0) };
        let object = [Param::integer(c"type", &CERTIFICATE), Param::bytes(c"data", OCTETS, &der), Param::END];
        // SAFETY: the list has its end, and the argument belongs to the callback.
        Ok(unsafe { callback(object.as_ptr(), argument) })
    })
}

extern "C" fn is_at_end(store: &Store) -> c_int {
    (store.key.is_none() && store.chain.as_slice().is_empty()).into()
}

extern "C" fn close(store: Option<Box<Store>>) -> c_int {
    library::free(store);
    1
}

/// Passes a reference to `callback`, which hands it to `keys::load`. The argument must belong to the callback.
unsafe fn deliver(pool: &Arc<Pool>, key: Key, callback: Callback, argument: Opaque) -> c_int {
    let name = match key.public.kind() {
        Kind::Ecdsa => c"EC",
        Kind::Rsa => c"RSA",
        Kind::Ed25519 => c"ED25519",
    };
    let data = KeyData { pool: pool.clone(), key: Some(Arc::new(key)) };
    // SAFETY: `data` is two pointers without padding, and outlives the callback. The list has its end.
    unsafe {
        let reference = slice::from_raw_parts(ptr::from_ref(&data).cast(), size_of::<KeyData>());
        let reference = Param::bytes(c"reference", OCTETS, reference);
        callback(
            [Param::integer(c"type", &KEY), Param::text(c"data-type", name), reference, Param::END].as_ptr(),
            argument,
        )
    }
}
