//! The interface to OpenSSL 3 and later, and all unsafe code of the provider. This file has the entry point.
//!
//! `library.rs` finds libcrypto's functions, `params.rs` reads and writes parameters, and `job.rs` pauses.
//! `abandoned.rs` ends the jobs of freed connections. `keys.rs`, `signature.rs` and `loaders.rs` are the operations.
//!
//! Invariant: a function that C calls runs all work that could panic in `guard`. Each has the signature of
//! `openssl/core_dispatch.h`, without unused last arguments. A reference or `Box` there stands for a pointer that
//! OpenSSL got from us, or that provider-base(7) promises to be valid; `Option` marks those that may be null.

#[cfg(not(panic = "unwind"))]
compile_error!("a panic must not end the server: build the provider with `panic = \"unwind\"`");

/// A table of functions, from their numbers in `openssl/core_dispatch.h`.
macro_rules! dispatch {
    ($($id:literal => $function:expr),* $(,)?) => {
        &[$(Dispatch { id: $id, function: $function as *const std::ffi::c_void },)* Dispatch::END]
    };
}

/// Declares a struct of C functions, and `find`, which looks all of them up by name.
macro_rules! functions {
    ($(#[$doc:meta])* $table:ident { $($name:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[allow(non_snake_case)]
        pub struct $table {
            $(pub $name: $type,)*
        }

        impl $table {
            /// `file` must be a handle for `dlsym`.
            pub unsafe fn find(file: Opaque) -> Option<Self> {
                Some(Self {$(
                    // SAFETY: the name ends with a zero, and the type is that of OpenSSL's header.
                    $name: unsafe {
                        let address = libc::dlsym(file, concat!(stringify!($name), "\0").as_ptr().cast());
                        std::mem::transmute::<Opaque, Option<$type>>(address)?
                    },
                )*})
            }
        }
    };
}

mod abandoned;
mod job;
mod keys;
mod library;
mod loaders;
mod params;
mod signature;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use self::library::{Dispatch, guard};
use self::params::{Param, Params};
use crate::error::Reason;
use crate::pool::Pool;

/// An `OSSL_ALGORITHM`.
#[repr(C)]
struct Algorithm {
    names: *const c_char,
    properties: *const c_char,
    functions: *const Dispatch,
    description: *const c_char,
}

const fn algorithm(name: &'static CStr, properties: &'static CStr, functions: &'static [Dispatch]) -> Algorithm {
    let (names, properties) = (name.as_ptr(), properties.as_ptr());
    Algorithm { names, properties, functions: functions.as_ptr(), description: ptr::null() }
}

const END: Algorithm =
    Algorithm { names: ptr::null(), properties: ptr::null(), functions: ptr::null(), description: ptr::null() };
const OURS: &CStr = c"provider=remote_cinnabar";
const STUBS: &CStr = c"provider=remote_cinnabar,input=der,structure=PrivateKeyInfo";

// libssl recognises a key only by the usual names.
const KEYS: &[Algorithm] = &[
    algorithm(c"EC", OURS, keys::functions::<0>()),
    algorithm(c"RSA", OURS, keys::functions::<1>()),
    algorithm(c"ED25519", OURS, keys::functions::<2>()),
    END,
];
const DECODERS: &[Algorithm] = &[
    algorithm(c"EC", STUBS, loaders::decoder::<0>()),
    algorithm(c"RSA", STUBS, loaders::decoder::<1>()),
    algorithm(c"ED25519", STUBS, loaders::decoder::<2>()),
    END,
];
const SIGNATURES: &[Algorithm] = &[
    algorithm(c"ECDSA", OURS, signature::FUNCTIONS),
    algorithm(c"RSA", OURS, signature::FUNCTIONS),
    algorithm(c"ED25519", OURS, signature::FUNCTIONS),
    END,
];
const STORES: &[Algorithm] = &[algorithm(c"cinnabar", OURS, loaders::STORE), END];
const PROVIDER: &[Dispatch] = dispatch![1024 => teardown, 1026 => describe, 1027 => operations];

/// Starts the provider. OpenSSL calls it after it has loaded this module.
#[unsafe(no_mangle)]
unsafe extern "C" fn OSSL_provider_init(
    handle: *const c_void,
    core: *const Dispatch,
    functions: *mut *const Dispatch,
    context: *mut *mut Arc<Pool>,
) -> c_int {
    guard(0, || {
        // SAFETY: OpenSSL passes its own table of functions.
        let library = unsafe { library::bind(core) }?;
        let mut values = [ptr::null::<c_char>(); 2];
        let [socket, timeout_ms] = &mut values;
        let mut request =
            [Param::text_pointer(c"socket", socket), Param::text_pointer(c"timeout_ms", timeout_ms), Param::END];
        // SAFETY: the handle is this provider's, and the list has its end.
        if unsafe { (library.core_get_params)(handle, request.as_mut_ptr().cast()) } != 1 {
            return Err(Reason::Setting.because("cannot read the provider's section"));
        }
        // SAFETY: each pointer is still null, or leads to a string of the configuration.
        let [socket, timeout_ms] = values.map(|value| unsafe { params::text(value) });
        let pool = Arc::new(Pool::new(socket.as_deref(), timeout_ms.as_deref()));
        // SAFETY: both are OpenSSL's variables for our results.
        unsafe { (*functions, *context) = (PROVIDER.as_ptr(), Box::into_raw(Box::new(pool))) };
        Ok(1)
    })
}

unsafe extern "C" fn teardown(pool: *mut Arc<Pool>) {
    // SAFETY: the entry point has boxed it, and OpenSSL returns it once.
    library::free((!pool.is_null()).then(|| unsafe { Box::from_raw(pool) }));
}

extern "C" fn describe(_: &Arc<Pool>, mut params: Params) -> c_int {
    guard(0, || {
        const NAME: &CStr = c"Cinnabar: keys at the edge node";
        const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "\0");
        let version = CStr::from_bytes_with_nul(VERSION.as_bytes()).expect("it ends with its only zero");
        let is_set = params.set_text(c"name", NAME) && params.set_text(c"version", version);
        Ok((is_set && params.set_number(c"status", 1)).into())
    })
}

unsafe extern "C" fn operations(_: &Arc<Pool>, operation: c_int, no_cache: *mut c_int) -> *const Algorithm {
    // SAFETY: it is OpenSSL's variable for this result.
    unsafe { no_cache.write(0) };
    match operation {
        10 => KEYS.as_ptr(),
        12 => SIGNATURES.as_ptr(),
        21 => DECODERS.as_ptr(),
        22 => STORES.as_ptr(),
        _ => ptr::null(),
    }
}

/// The monotonic clock, from libc. rustix would search for the vDSO itself, which crashes under valgrind.
pub fn now() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
