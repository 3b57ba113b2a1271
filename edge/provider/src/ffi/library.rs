//! The functions of the libcrypto that has loaded the provider, and the way of errors and panics to its error stack.
//!
//! The module is not linked to libcrypto. It looks the functions up in the file that contains its caller, so one build
//! serves every major version, and a second copy, whose `ASYNC_pause_job` would know no job, is never loaded.

use std::ffi::{CStr, CString, c_char, c_int, c_ulong, c_void};
use std::mem::{MaybeUninit, transmute};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering};

use crate::error::{Error, REASONS, Reason, Result};

/// An `OSSL_DISPATCH`.
#[repr(C)]
pub struct Dispatch {
    pub id: c_int,
    pub function: *const c_void,
}

impl Dispatch {
    pub const END: Self = Self { id: 0, function: ptr::null() };
}

/// A pointer to one of OpenSSL's objects.
pub type Opaque = *mut c_void;
type CoreGetParams = unsafe extern "C" fn(*const c_void, Opaque) -> c_int;
type CoreRead = unsafe extern "C" fn(Opaque, *mut u8, usize, *mut usize) -> c_int;
type Cleanup = unsafe extern "C" fn(Opaque, *const c_void, c_int, Opaque);

functions! {
    /// The public functions of libcrypto that the provider calls.
    Crypto {
        ASYNC_get_current_job: unsafe extern "C" fn() -> Opaque,
        ASYNC_get_wait_ctx: unsafe extern "C" fn(Opaque) -> Opaque,
        ASYNC_pause_job: unsafe extern "C" fn() -> c_int,
        ASYNC_WAIT_CTX_clear_fd: unsafe extern "C" fn(Opaque, *const c_void) -> c_int,
        ASYNC_WAIT_CTX_get_fd: unsafe extern "C" fn(Opaque, *const c_void, *mut c_int, *mut Opaque) -> c_int,
        ASYNC_WAIT_CTX_set_wait_fd: unsafe extern "C" fn(Opaque, *const c_void, c_int, Opaque, Option<Cleanup>) -> c_int,
        ERR_get_next_error_library: unsafe extern "C" fn() -> c_int,
        ERR_load_strings_const: unsafe extern "C" fn(*const ErrorText) -> c_int,
        ERR_new: unsafe extern "C" fn(),
        ERR_set_error: unsafe extern "C" fn(c_int, c_int, *const c_char, ...),
        OSSL_PARAM_get_int: unsafe extern "C" fn(*const c_void, *mut c_int) -> c_int,
        OSSL_PARAM_locate: unsafe extern "C" fn(Opaque, *const c_char) -> Opaque,
        OSSL_PARAM_set_octet_string: unsafe extern "C" fn(Opaque, *const u8, usize) -> c_int,
        OSSL_PARAM_set_size_t: unsafe extern "C" fn(Opaque, usize) -> c_int,
        OSSL_PARAM_set_utf8_ptr: unsafe extern "C" fn(Opaque, *const c_char) -> c_int,
        OSSL_PARAM_set_utf8_string: unsafe extern "C" fn(Opaque, *const c_char) -> c_int,
    }
}

/// An `ERR_STRING_DATA`.
#[repr(C)]
pub struct ErrorText(c_ulong, *const c_char);

/// The caller's OpenSSL.
pub struct Library {
    pub crypto: Crypto,
    pub core_get_params: CoreGetParams,
    pub core_read: CoreRead,
    /// Our number in error codes.
    number: c_int,
}

static LIBRARY: OnceLock<Library> = OnceLock::new();

pub fn library() -> &'static Library {
    LIBRARY.get().expect("the entry point has bound it")
}

/// Finds the library to which `core`, the table that the entry point receives, belongs.
pub unsafe fn bind(core: *const Dispatch) -> Result<&'static Library> {
    // SAFETY: the table ends with the number 0.
    let entries = || (0..).map(|index| unsafe { &*core.add(index) }).take_while(|entry| entry.id != 0);
    let missing = || Reason::Internal.because("the program does not export the functions of libcrypto");
    let function = |id| entries().find(|entry| entry.id == id).map(|entry| entry.function).ok_or_else(missing);
    let (get_params, read) = (function(2)?, function(42)?);
    // SAFETY: `dladdr` fills `place` if it succeeds. A null handle means the program and its global libraries, which is
    // right if libcrypto is linked into the program.
    let crypto = unsafe {
        let mut place = MaybeUninit::uninit();
        let is_found = libc::dladdr(get_params, place.as_mut_ptr()) != 0;
        let open = || libc::dlopen(place.assume_init().dli_fname, libc::RTLD_LAZY | libc::RTLD_NOLOAD);
        Crypto::find(if is_found { open() } else { libc::RTLD_DEFAULT }).ok_or_else(missing)?
    };
    // SAFETY: these are the types of OSSL_FUNC_CORE_GET_PARAMS and OSSL_FUNC_BIO_READ_EX.
    let library = LIBRARY.get_or_init(|| unsafe {
        let core_get_params = transmute::<*const c_void, CoreGetParams>(get_params);
        let core_read = transmute::<*const c_void, CoreRead>(read);
        Library { number: register_reasons(&crypto), crypto, core_get_params, core_read }
    });
    let is_same = library.core_get_params as *const c_void == get_params;
    is_same.then_some(library).ok_or_else(|| Reason::Internal.because("two copies of libcrypto load the provider"))
}

fn register_reasons(crypto: &Crypto) -> c_int {
    // SAFETY: it has no precondition.
    let number = unsafe { (crypto.ERR_get_next_error_library)() };
    let text = |reason, text: &CStr| ErrorText((number as c_ulong) << 23 | reason, text.as_ptr());
    let mut texts = vec![text(0, c"remote_cinnabar")];
    texts.extend(REASONS.map(|(reason, words)| text(reason as c_ulong, words)));
    texts.push(ErrorText(0, ptr::null()));
    // OpenSSL forgets the list at its clean-up. Without this pointer, a leak checker would report it.
    static TEXTS: AtomicPtr<ErrorText> = AtomicPtr::new(ptr::null_mut());
    TEXTS.store(texts.leak().as_mut_ptr(), Ordering::Relaxed);
    // SAFETY: the list has its end, and is never freed.
    unsafe { (crypto.ERR_load_strings_const)(TEXTS.load(Ordering::Relaxed)) };
    number
}

/// Runs the work of a function that C calls. After an error or a panic, it returns `failure`.
pub fn guard<T>(failure: T, work: impl FnOnce() -> Result<T>) -> T {
    match catch_unwind(AssertUnwindSafe(|| work().map_err(raise))) {
        Ok(result) => result.unwrap_or(failure),
        Err(_) => {
            raise(Reason::Internal.because("panic: see the server's standard error"));
            failure
        }
    }
}

/// Drops an object that C returns to us.
pub fn free<T>(object: Option<Box<T>>) {
    guard((), || {
        drop(object);
        Ok(())
    });
}

fn raise(error: Error) {
    let Some(Library { crypto, number, .. }) = LIBRARY.get() else { return };
    let details = CString::new(error.details).unwrap_or_default();
    // SAFETY: the format takes one string, which OpenSSL copies.
    unsafe {
        (crypto.ERR_new)();
        (crypto.ERR_set_error)(*number, error.reason as c_int, c"%s".as_ptr(), details.as_ptr());
    }
}
