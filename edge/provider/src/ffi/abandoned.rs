//! Ends the paused job of a connection that the server frees. Source: CRYPTO_get_ex_new_index(3), SSL_free(3).
//!
//! HAProxy frees a failed connection without resuming its job. OpenSSL has no call to free a job, so its stack and
//! libssl's objects on it would be lost. `SSL_free` begins with the callbacks of `ex_data`. Ours resumes the job once
//! more, and the signature fails. This order is no promise of OpenSSL's, so it is used only in version 3.0.
//!
//! Invariant: only a job that this provider has paused on this thread is resumed, and it calls no code of the server
//! that belongs to the connection: the server may have freed its own part already. libssl keeps the info callback on
//! the job's stack, so each new connection gets ours, which passes calls on to the server's until then.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::{c_int, c_long, c_uint};
use std::ptr::{fn_addr_eq, null_mut};
use std::sync::OnceLock;

use super::library::{Opaque, guard, library};

/// `CRYPTO_EX_INDEX_SSL`
const CLASS_SSL: c_int = 0;
/// `SSL_CTRL_MODE`
const ADD_MODE: c_int = 33;
/// `SSL_MODE_ASYNC`
const ASYNC: c_long = 0x100;

type Hook = unsafe extern "C" fn(Opaque);
type Info = unsafe extern "C" fn(Opaque, c_int, c_int);

functions! {
    /// The functions of the program's libssl and libcrypto that end a job.
    Ssl {
        ASYNC_get_current_job: unsafe extern "C" fn() -> Opaque,
        BIO_new: unsafe extern "C" fn(Opaque) -> Opaque,
        BIO_s_null: unsafe extern "C" fn() -> Opaque,
        CRYPTO_get_ex_new_index: unsafe extern "C" fn(c_int, c_long, Opaque, Hook, Opaque, Hook) -> c_int,
        ERR_pop_to_mark: unsafe extern "C" fn() -> c_int,
        ERR_set_mark: unsafe extern "C" fn() -> c_int,
        OPENSSL_version_major: unsafe extern "C" fn() -> c_uint,
        OPENSSL_version_minor: unsafe extern "C" fn() -> c_uint,
        SSL_CTX_get_info_callback: unsafe extern "C" fn(Opaque) -> Option<Info>,
        SSL_ctrl: unsafe extern "C" fn(Opaque, c_int, c_long, Opaque) -> c_long,
        SSL_do_handshake: unsafe extern "C" fn(Opaque) -> c_int,
        SSL_get_SSL_CTX: unsafe extern "C" fn(Opaque) -> Opaque,
        SSL_get_info_callback: unsafe extern "C" fn(Opaque) -> Option<Info>,
        SSL_get_all_async_fds: unsafe extern "C" fn(Opaque, *mut c_int, *mut usize) -> c_int,
        SSL_set0_wbio: unsafe extern "C" fn(Opaque, Opaque),
        SSL_set_info_callback: unsafe extern "C" fn(Opaque, Info),
        SSL_set_msg_callback: unsafe extern "C" fn(Opaque, Opaque),
        SSL_waiting_for_async: unsafe extern "C" fn(Opaque) -> c_int,
    }
}

static SSL: OnceLock<Option<Ssl>> = OnceLock::new();

thread_local! {
    /// The descriptors of the jobs that this thread has paused.
    static PAUSED: RefCell<BTreeSet<c_int>> = const { RefCell::new(BTreeSet::new()) };
    /// Is this thread resuming an abandoned job?
    static IS_ENDING: Cell<bool> = const { Cell::new(false) };
}

// These three are never inlined: a job may continue on another thread, where the variables have other addresses.

/// Notes that the job with this descriptor is about to pause.
#[inline(never)]
pub fn watch(descriptor: c_int) {
    if SSL.get_or_init(register).is_some() {
        let _ = PAUSED.try_with(|paused| paused.borrow_mut().insert(descriptor));
    }
}

/// Notes that it no longer pauses. True if it did.
#[inline(never)]
pub fn unwatch(descriptor: c_int) -> bool {
    PAUSED.try_with(|paused| paused.borrow_mut().remove(&descriptor)).unwrap_or(false)
}

/// Was the current job resumed only in order to fail?
#[inline(never)]
pub fn is_ending() -> bool {
    IS_ENDING.get()
}

/// Runs at the first pause, so that other programs stay as they are. Jobs of older connections are not ended.
fn register() -> Option<Ssl> {
    // SAFETY: the handle means the program and its global libraries. Their functions are called only if they belong to
    // our libcrypto. The module stays in memory as long as the callback.
    unsafe {
        let ssl = Ssl::find(libc::RTLD_DEFAULT)?;
        let is_ours = fn_addr_eq(ssl.ASYNC_get_current_job, library().crypto.ASYNC_get_current_job);
        let is_known = is_ours && ((ssl.OPENSSL_version_major)(), (ssl.OPENSSL_version_minor)()) == (3, 0);
        let add = || (ssl.CRYPTO_get_ex_new_index)(CLASS_SSL, 0, null_mut(), intercept, null_mut(), end_job);
        (is_known && add() >= 0).then_some(ssl)
    }
}

/// `SSL_new` calls it for every connection.
unsafe extern "C" fn intercept(connection: Opaque) {
    let Some(Some(ssl)) = SSL.get() else { return };
    // SAFETY: the connection exists, and the server has not set a callback yet.
    unsafe { (ssl.SSL_set_info_callback)(connection, INFORM) };
}

/// One address for setting and comparing.
static INFORM: Info = inform;

/// Calls the info callback of the connection's context, as libssl would, unless the job is being ended.
unsafe extern "C" fn inform(connection: Opaque, place: c_int, value: c_int) {
    let Some(Some(ssl)) = SSL.get().filter(|_| !is_ending()) else { return };
    // SAFETY: libssl passes a connection that is in use, and each has a context.
    unsafe {
        if let Some(callback) = (ssl.SSL_CTX_get_info_callback)((ssl.SSL_get_SSL_CTX)(connection)) {
            callback(connection, place, value);
        }
    }
}

/// `SSL_free` calls it for every connection.
unsafe extern "C" fn end_job(connection: Opaque) {
    let Some(Some(ssl)) = SSL.get() else { return };
    // SAFETY: of the connection, only the settings for verifying a peer are freed so far, and a handshake that fails at
    // its signature does not use them. It sends an alert, which goes to the null BIO.
    guard((), || unsafe {
        let (mut descriptor, mut count) = (-1, 0);
        let is_ours = (ssl.SSL_waiting_for_async)(connection) == 1
            && (ssl.ASYNC_get_current_job)().is_null()
            && (ssl.SSL_get_info_callback)(connection).is_some_and(|callback| fn_addr_eq(callback, INFORM))
            && (ssl.SSL_get_all_async_fds)(connection, null_mut(), &mut count) == 1
            && count == 1
            && (ssl.SSL_get_all_async_fds)(connection, &mut descriptor, &mut count) == 1
            && unwatch(descriptor);
        let sink = if is_ours { (ssl.BIO_new)((ssl.BIO_s_null)()) } else { null_mut() };
        if !sink.is_null() {
            (ssl.SSL_set0_wbio)(connection, sink);
            (ssl.SSL_set_msg_callback)(connection, null_mut());
            (ssl.SSL_ctrl)(connection, ADD_MODE, ASYNC, null_mut());
            (ssl.ERR_set_mark)();
            IS_ENDING.set(true);
            (ssl.SSL_do_handshake)(connection);
            IS_ENDING.set(false);
            (ssl.ERR_pop_to_mark)();
        }
        Ok(())
    });
}
