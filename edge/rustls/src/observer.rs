//! Events that a server may count in its metrics.

use std::time::Duration;

/// Receives events from handshakes. `()` ignores them.
pub trait Observer: Send + Sync {
    /// The edge node has answered for a name, and `names` answers are cached now.
    fn resolved(&self, is_served: bool, names: usize);
    /// A request for a signature has succeeded or failed after this time.
    fn waited(&self, time: Duration);
}

impl Observer for () {
    fn resolved(&self, _: bool, _: usize) {}

    fn waited(&self, _: Duration) {}
}
