//! Accepting connections: the handling of errors that all listeners share.

use std::io;
use std::time::Duration;

/// Pause after a failed accept: a lack of file descriptors takes time to end, and a retry without pause burns a core.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Calls `accept` until it returns a connection; errors are logged with the name of the listener. May be dropped at any
/// time if the future of `accept` may.
pub async fn next_connection<T, F>(listener: &'static str, accept: impl Fn() -> F) -> T
where
    F: Future<Output = io::Result<T>>,
{
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) if is_of_the_peer(&error) => continue,
            Err(error) => tracing::error!(%error, listener, "cannot accept connections"),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// Does an error of `accept` only mean that the peer disconnected before the call? There may be a thousand more of
/// those.
pub fn is_of_the_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_error_of_this_machine_causes_a_pause() {
        let (aborted, other) = (io::ErrorKind::ConnectionAborted, io::ErrorKind::Other);
        let results = RefCell::new(vec![Ok(7), Err(other.into()), Err(aborted.into()), Err(aborted.into())]);
        let start = tokio::time::Instant::now();
        assert_eq!(next_connection("test", || std::future::ready(results.borrow_mut().pop().unwrap())).await, 7);
        assert_eq!(start.elapsed(), ACCEPT_PAUSE);
    }
}
