//! Waiting inside an ASYNC job. Source: ASYNC_start_job(3), ASYNC_WAIT_CTX_new(3).
//!
//! Invariant: during a pause, the call belongs to the job's wait context, and not to its stack. If the server frees
//! the connection without resuming the job, the context's clean-up frees our descriptors and memory. The exception
//! is a server that has promised to resume every job.

use std::ffi::{c_int, c_void};
use std::os::fd::AsRawFd;
use std::ptr;

use super::library::{self, Opaque, library};
use super::{abandoned, now};
use crate::call::{Call, Step};
use crate::error::{Reason, Result};
use crate::protocol::Response;
use crate::wait::{self, Waiter};

/// Completes a call. It pauses inside a job, and blocks outside.
pub fn complete(call: Call) -> Result<Response> {
    let Some(waiter) = waiter()? else { return wait::block(call, now) };
    // SAFETY: the wait context owns the waiter, and outlives every run of its job. No reference spans a pause.
    unsafe {
        let (descriptor, mut response) = ((*waiter).descriptor(), (*waiter).start(call)?);
        loop {
            if let Some(response) = response {
                return Ok(response);
            }
            abandoned::watch(descriptor);
            // If the pause fails, this is like an early resumption: the deadline still ends the loop.
            (library().crypto.ASYNC_pause_job)();
            abandoned::unwatch(descriptor);
            if abandoned::is_ending() {
                return Err(Reason::Timeout.because("the server has closed the connection"));
            }
            response = (*waiter).resume()?;
        }
    }
}

/// Like [`complete`], but the job's descriptor is the call's socket, which saves seven system calls.
///
/// The server must stop watching it before each resumption, resume by a timer too, and never free a paused job.
pub fn complete_on_socket(mut call: Call) -> Result<Response> {
    static KEY: u8 = 0;
    let Some(context) = context() else { return wait::block(call, now) };
    let (crypto, key) = (&library().crypto, ptr::from_ref(&KEY).cast());
    loop {
        if let Step::Done(response) = call.step(now())? {
            call.finish();
            return Ok(response);
        }
        // SAFETY: the context outlives every run of its job. Without a descriptor, the server's timer resumes it.
        unsafe {
            if let Some(socket) = &call.link.socket {
                (crypto.ASYNC_WAIT_CTX_set_wait_fd)(context, key, socket.as_raw_fd(), ptr::null_mut(), None);
            }
            (crypto.ASYNC_pause_job)();
            (crypto.ASYNC_WAIT_CTX_clear_fd)(context, key);
        }
    }
}

/// The wait context of the current job. `None` outside a job.
fn context() -> Option<Opaque> {
    let crypto = &library().crypto;
    // SAFETY: the job is used only if it exists.
    unsafe {
        let job = (crypto.ASYNC_get_current_job)();
        let context = if job.is_null() { job } else { (crypto.ASYNC_get_wait_ctx)(job) };
        (!context.is_null()).then_some(context)
    }
}

/// The waiter of the current job's wait context, which is created at the first use. `None` outside a job.
fn waiter() -> Result<Option<*mut Waiter>> {
    let Some(context) = context() else { return Ok(None) };
    let (crypto, key) = (&library().crypto, ptr::from_ref(library()).cast());
    let (mut descriptor, mut data) = (0, ptr::null_mut());
    // SAFETY: the context exists. Our key has no other data than a boxed waiter.
    unsafe {
        if (crypto.ASYNC_WAIT_CTX_get_fd)(context, key, &mut descriptor, &mut data) != 1 {
            let waiter = Box::new(Waiter::new(now)?);
            (descriptor, data) = (waiter.descriptor(), Box::into_raw(waiter).cast());
            if (crypto.ASYNC_WAIT_CTX_set_wait_fd)(context, key, descriptor, data, Some(clean_up)) != 1 {
                clean_up(context, key, descriptor, data);
                return Err(Reason::Internal.because("OpenSSL does not accept the descriptor of a job"));
            }
        }
    }
    Ok(Some(data.cast()))
}

unsafe extern "C" fn clean_up(_context: Opaque, _key: *const c_void, descriptor: c_int, waiter: Opaque) {
    abandoned::unwatch(descriptor);
    // SAFETY: `waiter` has boxed it, and this is its only clean-up.
    library::free(Some(unsafe { Box::from_raw(waiter.cast::<Waiter>()) }));
}
