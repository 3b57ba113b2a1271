//! Request bodies: their minimum speed, their number, and their bytes in memory.
//!
//! Flow: [`Bodies::read`] admits a body and reads it at a minimum rate; then the request waits for its turn. A request
//! without a body waits from the start ([`Bodies::turn`]). Operators, customers and unknown callers have separate room.
//! A body that no handler reads is received and dropped after the response is sent ([`Unread`]). Invariant: no caller
//! waits for another caller's bytes. While a body arrives it can lose its room to a newer one, its client's oldest
//! first. Once it has arrived, nothing replaces it. No client can take all turns.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Version, header};
use bytes::Bytes;
use cinnabar_runtime::{Admission, Clock, Permit};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{timeout, timeout_at};
use zeroize::{Zeroize, Zeroizing};

use super::callers::{Caller, Client};
use super::metrics;
use crate::limits::{
    BODY_BYTES_PER_S_MIN, BODY_DISCARD_TIMEOUT_S, BODY_DISCARDED_BYTES_MAX, BODY_GRACE_S, CUSTOMERS_ROOM,
    OPERATORS_ROOM, RequestRoom, UNAUTHENTICATED_ROOM, WORK_WAIT_S_MAX,
};
use crate::problem::{Code, Problem};

/// Room for the requests of all callers.
pub struct Bodies {
    operators: Room,
    customers: Room,
    unauthenticated: Room,
}

/// Room for the requests of one kind of caller.
struct Room {
    arriving: Admission<Client>,
    arrived: Admission<Client>,
    working: Semaphore,
    /// Limits of requests in progress, for each client that has requests here.
    shares: Mutex<HashMap<Client, Weak<Semaphore>>>,
    working_per_client_max: usize,
    bytes_max: usize,
}

/// Permission to process a request.
pub struct Turn<'a> {
    _working: SemaphorePermit<'a>,
    _share: OwnedSemaphorePermit,
    _arrived: Permit<Client>,
}

impl Room {
    fn new(room: &RequestRoom) -> Self {
        Self {
            arriving: Admission::new(room.arriving_max, room.arriving_per_client_max),
            arrived: Admission::new(room.arrived_max, room.arrived_per_client_max),
            working: Semaphore::new(room.working_max),
            shares: Mutex::default(),
            working_per_client_max: room.working_per_client_max,
            bytes_max: room.body_bytes_max,
        }
    }

    fn share(&self, client: Client) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&client).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.working_per_client_max));
        shares.insert(client, Arc::downgrade(&share));
        share
    }

    async fn turn(&self, client: Client) -> Result<Turn<'_>, Problem> {
        let arrived = self.arrived.try_admit(client.clone()).map_err(|_| busy("Too many requests are queued"))?;
        let share = self.share(client);
        let turn = async {
            // The client's own limit first: a request that waits for it takes no turn from other clients.
            let share = share.acquire_owned().await.ok()?;
            Some(Turn { _working: self.working.acquire().await.ok()?, _share: share, _arrived: arrived })
        };
        let turn = timeout(Duration::from_secs(WORK_WAIT_S_MAX), turn).await.ok().flatten();
        turn.ok_or_else(|| busy("The requests before it took too long"))
    }
}

impl Default for Bodies {
    fn default() -> Self {
        Self {
            operators: Room::new(&OPERATORS_ROOM),
            customers: Room::new(&CUSTOMERS_ROOM),
            unauthenticated: Room::new(&UNAUTHENTICATED_ROOM),
        }
    }
}

impl Bodies {
    fn room(&self, caller: &Caller) -> &Room {
        match caller {
            Caller::Program(_) | Caller::Operator(_) | Caller::Provisioner(_) => &self.operators,
            Caller::Zone(_) => &self.customers,
            Caller::Anonymous => &self.unauthenticated,
        }
    }

    /// Waits for the turn of a request that has no body.
    ///
    /// # Errors
    /// `unavailable` when too many requests wait, or when this one has waited too long.
    pub async fn turn(&self, caller: &Caller, source: Option<IpAddr>) -> Result<Turn<'_>, Problem> {
        self.room(caller).turn(caller.client(source)).await
    }

    /// Reads a body into memory that is wiped after use, then waits for its turn.
    ///
    /// # Errors
    /// `request-too-large`, `request-timeout`, `malformed-json` for an incomplete body; `unavailable` when newer bodies
    /// needed the room, and as in [`Bodies::turn`].
    pub async fn read(
        &self,
        mut unread: Unread,
        caller: &Caller,
        source: Option<IpAddr>,
        clock: &dyn Clock,
    ) -> Result<(Zeroizing<Vec<u8>>, Turn<'_>), Problem> {
        let room = self.room(caller);
        let arriving = room.arriving.admit(caller.client(source));
        let body = tokio::select! {
            biased;
            body = unread.read(room.bytes_max, clock) => body?,
            () = arriving.revoked() => {
                metrics::count_eviction("body");
                return Err(busy("This unfinished request was evicted by newer ones"));
            }
        };
        drop(arriving);
        Ok((body, room.turn(caller.client(source)).await?))
    }
}

fn busy(why: &str) -> Problem {
    Problem::new(Code::Unavailable, format!("{why}; nothing was changed."))
        .hint("Send fewer requests at once, each without a pause.")
}

/// The body of a request until a handler reads it. When it is dropped, the rest of the body is received after the
/// response is sent. Over HTTP/1.1 most clients send the whole body before they read the response, and closing a
/// connection with unread bytes would lose the response.
pub struct Unread {
    body: Body,
    /// Length of the body in bytes, if the headers give it.
    announced: Option<u64>,
    /// Does the client read a response before it has sent the whole body?
    listens: bool,
}

impl Unread {
    /// The body of the request with these headers.
    pub fn new(head: &Parts, body: Body) -> Self {
        let listens = head.version >= Version::HTTP_2 || head.headers.contains_key(header::EXPECT);
        Self { body, announced: announced(&head.headers), listens }
    }

    /// Reads all of it. The received pieces are wiped too, unless something else still holds them. The buffers of TLS
    /// and HTTP, which had them before, are not.
    async fn read(&mut self, bytes_max: usize, clock: &dyn Clock) -> Result<Zeroizing<Vec<u8>>, Problem> {
        let too_large =
            || Problem::new(Code::RequestTooLarge, format!("The body is limited to {bytes_max} bytes here."));
        let bytes = self.announced.map_or(Ok(bytes_max), usize::try_from).unwrap_or(usize::MAX);
        if bytes > bytes_max {
            return Err(too_large());
        }
        let started = clock.now();
        // Full capacity from the start: a growing buffer would leave copies in memory.
        let mut whole = Zeroizing::new(Vec::with_capacity(bytes));
        loop {
            let earned = Duration::from_secs((whole.len() / BODY_BYTES_PER_S_MIN) as u64);
            let deadline = started + Duration::from_secs(BODY_GRACE_S) + earned;
            let Some(frame) = timeout_at(deadline, self.body.frame()).await.map_err(|_| too_slow())? else {
                return Ok(whole);
            };
            let frame = frame.map_err(|_| Problem::new(Code::MalformedJson, "The body is incomplete."))?;
            let Ok(piece) = frame.into_data() else { continue };
            if whole.len() + piece.len() > bytes {
                return Err(too_large());
            }
            whole.extend_from_slice(&piece);
            wipe(piece);
        }
    }
}

fn too_slow() -> Problem {
    let rate = BODY_BYTES_PER_S_MIN / 1024;
    let detail = format!("A body has {BODY_GRACE_S} s to arrive, and a second more for every {rate} KiB of it.");
    Problem::new(Code::RequestTimeout, detail)
}

impl Drop for Unread {
    fn drop(&mut self) {
        let too_long = self.announced.is_some_and(|bytes| bytes > BODY_DISCARDED_BYTES_MAX);
        if self.listens || too_long || self.body.is_end_stream() {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(discard(std::mem::take(&mut self.body)));
        }
    }
}

/// Receives and drops a body that no handler reads, within limits; then its connection closes.
async fn discard(mut body: Body) {
    let taking = async {
        let mut left = BODY_DISCARDED_BYTES_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            let Ok(piece) = frame.into_data() else { continue };
            let Some(rest) = left.checked_sub(piece.len() as u64) else { return };
            left = rest;
            wipe(piece);
        }
    };
    let _ = timeout(Duration::from_secs(BODY_DISCARD_TIMEOUT_S), taking).await;
}

/// Length of the body in bytes, from the headers.
fn announced(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok())
}

/// Wipes a piece of a body, which may contain a key, unless something else still holds it.
fn wipe(piece: Bytes) {
    if let Ok(mut piece) = piece.try_into_mut() {
        piece.as_mut().zeroize();
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;
    use cinnabar_runtime::env::SystemClock;
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;
    use crate::customers::zones::ZoneCaller;

    fn whole() -> Unread {
        let (head, body) = Request::new(Body::from("{}")).into_parts();
        Unread::new(&head, body)
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_that_have_arrived_wait_for_their_turn_and_are_not_thrown_out() {
        let (bodies, source) = (Bodies::default(), Some(IpAddr::from([192, 0, 2, 1])));
        let enrol = async || {
            let (_, turn) = bodies.read(whole(), &Caller::Anonymous, source, &SystemClock).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(turn);
            Ok::<_, Problem>(())
        };
        let enrolled = join_all((0..300).map(|_| enrol())).await;
        assert_eq!(enrolled.into_iter().filter(Result::is_err).count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_zone_that_changes_much_at_once_leaves_turns_to_others() {
        let bodies = Bodies::default();
        let [one, other] = ["one", "other"]
            .map(|zone| (zone.parse().unwrap(), "0123456789abcdef0123456789abcdef".parse().unwrap()))
            .map(|(zone, token)| Caller::Zone(ZoneCaller { zone, token, expires_ms: 0 }));
        let mut turns = Vec::new();
        while let Some(read) = bodies.read(whole(), &one, None, &SystemClock).now_or_never() {
            turns.push(read.unwrap().1);
        }
        assert!(bodies.read(whole(), &other, None, &SystemClock).now_or_never().is_some(), "{} turns", turns.len());
        turns.pop();
        assert!(bodies.read(whole(), &one, None, &SystemClock).now_or_never().is_some(), "a turn that ended is free");
    }
}
