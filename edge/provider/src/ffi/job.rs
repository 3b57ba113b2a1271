//! Waiting inside an ASYNC job. Source: ASYNC_start_job(3), ASYNC_WAIT_CTX_new(3).
//!
//! Invariant: during a pause, the call belongs to the job's wait context, and not to its stack. If the server frees
//! the connection without resuming the job, the context's clean-up frees our descriptors and memory.

use std::ffi::{c_int, c_void};
use std::ptr;

use super::library::{self, Opaque, library};
use super::{abandoned, now};
use crate::call::Call;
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
            // If the pause fails, this is like an early resumption: the deadline still ends the loop.
            abandoned::watch(descriptor);
            (library().crypto.ASYNC_pause_job)();
            abandoned::unwatch(descriptor);
            if abandoned::is_ending() {
                return Err(Reason::Timeout.because("the server has closed the connection"));
            }
            response = (*waiter).resume()?;
        }
    }
}

/// The waiter of the current job's wait context, which is created at the first use. `None` outside a job.
fn waiter() -> Result<Option<*mut Waiter>> {
    let (crypto, key) = (&library().crypto, ptr::from_ref(library()).cast());
    let (mut descriptor, mut data) = (0, ptr::null_mut());
    // SAFETY: job and context are used only if they exist. Our key has no other data than a boxed waiter.
    unsafe {
        let job = (crypto.ASYNC_get_current_job)();
        let context = if job.is_null() { job } else { (crypto.ASYNC_get_wait_ctx)(job) };
        if context.is_null() {
            return Ok(None);
        }
        if (crypto.ASYNC_WAIT_CTX_get_fd)(context, key, &mut descriptor, &mut data) != 1 {
            let waiter = Box::new(Waiter::new(now)?);
            (descriptor, data) = (waiter.descriptor(), Box::into_raw(waiter).cast());
            if (crypto.ASYNC_WAIT_CTX_set_wait_fd)(context, key, descriptor, data, clean_up) != 1 {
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
