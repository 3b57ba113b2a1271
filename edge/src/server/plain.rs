//! Connections of the plain protocol: the calls of gRPC that a TLS server needs, with the same checks and rights.
//!
//! Flow: one task reads a connection's requests and starts each. Most are answered at once, with one read and one
//! write; the others wait in the same task.
//! Invariant: no request is read while responses pile up, and a connection ends if its caller reads nothing for
//! [`ANSWER_WAIT_MAX`], or takes [`LOCAL_REQUEST_WAIT_MAX`] for one request. The task yields after a few requests. At a
//! shutdown, open requests have [`DRAIN_GRACE`]: the client repeats the others on the next node.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::plain::{Requests, put};
use cinnabar_edge_api::proto::plain_request::Call;
use cinnabar_edge_api::proto::plain_response::Outcome;
use cinnabar_edge_api::proto::{PlainRequest, PlainResponse};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::Shutdown;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Sleep, sleep, timeout};

use super::catalog::Catalog;
use super::local::check_uid;
use super::sign::{Caller, SignService};
use crate::limits::{
    ANSWER_WAIT_MAX, DRAIN_GRACE, LOCAL_REQUEST_WAIT_MAX, PLAIN_BUFFER_BYTES, PLAIN_OPEN_MAX, PLAIN_TURN_REQUESTS,
    PLAIN_UNSENT_BYTES,
};

/// The services behind the plain protocol.
#[derive(Clone)]
#[allow(missing_docs, reason = "the names are the types'")]
pub struct Plain {
    pub sign: Arc<SignService>,
    pub catalog: Arc<Catalog>,
}

impl Plain {
    /// Serves a user's connection from its first byte to its end. It stays open without requests if `may_idle` is set.
    pub(super) async fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send,
        user: u32,
        may_idle: bool,
        shutdown: &Shutdown,
    ) {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut session = Session {
            services: self,
            user,
            may_idle,
            permitted: None,
            open: FuturesUnordered::new(),
            page: None,
            changes: None,
            output: Vec::new(),
        };
        match shutdown.run_or_stop(session.run(&mut reader, &mut writer)).await {
            None => drop(timeout(DRAIN_GRACE, session.drain(&mut writer)).await),
            Some(Err(rejection)) => close(writer, session.output, rejection).await,
            Some(Ok(())) => {}
        }
    }
}

/// Sends the rest of the output, and the reason for the end of the connection.
pub(super) async fn close(mut writer: impl AsyncWrite + Unpin, mut output: Vec<u8>, rejection: Rejection) {
    // At debug level: the caller can connect again as often as it likes.
    tracing::debug!(%rejection, "closing a local connection");
    put(&response(0, Err(rejection)), &mut output);
    let _ = timeout(ANSWER_WAIT_MAX, writer.write_all(&output)).await;
}

/// The state of one connection.
struct Session<'a> {
    services: &'a Plain,
    user: u32,
    may_idle: bool,
    /// May the user request signatures? Checked, and logged, once.
    permitted: Option<Result<u32, Rejection>>,
    /// Requests for signatures that wait.
    open: FuturesUnordered<BoxFuture<'a, PlainResponse>>,
    /// The open `list`. Only one, because a page is large.
    page: Option<BoxFuture<'a, PlainResponse>>,
    /// The open `watch`.
    changes: Option<BoxStream<'static, PlainResponse>>,
    /// Frames that are not sent yet.
    output: Vec<u8>,
}

impl Session<'_> {
    /// Serves until the caller disconnects or stops reading. An error is a reason that the caller should get.
    async fn run(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), Rejection> {
        let (mut requests, mut turn) = (Requests::default(), 0);
        let (mut reading, mut writing) = (Timer::default(), Timer::default());
        loop {
            let mut needs_bytes = false;
            while !needs_bytes && self.output.len() < PLAIN_UNSENT_BYTES && self.open.len() < PLAIN_OPEN_MAX {
                let Some(request) = requests.take()? else {
                    needs_bytes = true;
                    continue;
                };
                reading = Timer::default();
                self.start(request);
                turn += 1;
                if turn == PLAIN_TURN_REQUESTS {
                    turn = 0;
                    tokio::task::yield_now().await;
                }
            }
            let is_due = needs_bytes && !(requests.input.is_empty() && self.may_idle && requests.has_preface());
            if !is_due {
                reading = Timer::default();
            }
            requests.input.reserve(PLAIN_BUFFER_BYTES);
            let Self { open, page, changes, output, .. } = self;
            tokio::select! {
                biased;
                written = writer.write(output.as_slice()), if !output.is_empty() => {
                    let Ok(written @ 1..) = written else { return Ok(()) };
                    output.drain(..written);
                    output.shrink_to(PLAIN_BUFFER_BYTES.max(2 * output.len()));
                    writing = Timer::default();
                }
                Some(signed) = open.next() => put(&signed, output),
                Some(listed) = async { Some(page.as_mut()?.await) } => {
                    *page = None;
                    put(&listed, output);
                }
                // A reader that falls behind later gets one notice for everything.
                Some(changed) = async { changes.as_mut()?.next().await }, if output.len() < PLAIN_UNSENT_BYTES => {
                    put(&changed, output);
                }
                read = reader.read_buf(&mut requests.input), if needs_bytes => {
                    let Ok(read @ 1..) = read else { return Ok(()) };
                    // After a short read, the next one waits, and other tasks run.
                    if read < PLAIN_BUFFER_BYTES {
                        turn = 0;
                    }
                }
                () = writing.expires(ANSWER_WAIT_MAX), if !output.is_empty() => return Ok(()),
                () = reading.expires(LOCAL_REQUEST_WAIT_MAX), if is_due => {
                    let problem = format!("no complete request within {LOCAL_REQUEST_WAIT_MAX:?}");
                    return Err(Rejection::new(RejectionCode::Deadline, problem));
                }
            }
        }
    }

    /// Answers a request, or keeps it until it can be answered.
    fn start(&mut self, PlainRequest { id, call }: PlainRequest) {
        if let Some(outcome) = self.call(id, call).transpose() {
            put(&response(id, outcome), &mut self.output);
        }
    }

    /// The outcome of a call; none if its response is sent in another way.
    fn call(&mut self, id: u64, call: Option<Call>) -> Result<Option<Outcome>, Rejection> {
        let (Plain { sign, catalog }, user) = (self.services, self.user);
        let malformed = |problem: &str| Rejection::new(RejectionCode::Malformed, problem);
        let mut check_user = || self.permitted.get_or_insert_with(|| check_uid(user, sign.uids())).clone();
        match call.ok_or_else(|| malformed("call: missing, or newer than this edge node"))? {
            Call::Certificates(request) => return Ok(Some(Outcome::Certificates(catalog.certificates(&request)?))),
            Call::Sign(request) => {
                check_user()?;
                let signing = sign.sign_one(Caller::Local(user), request);
                let mut signing = signing.map(move |signed| response(id, signed.map(Outcome::Signature))).boxed();
                match (&mut signing).now_or_never() {
                    Some(signed) => put(&signed, &mut self.output),
                    None => self.open.push(signing),
                }
            }
            Call::List(request) => {
                check_user()?;
                if self.page.is_some() {
                    return Err(malformed("list: one at a time on a connection; wait for the previous page"));
                }
                self.page =
                    Some(catalog.list(user, request).map(move |page| response(id, page.map(Outcome::List))).boxed());
            }
            Call::Watch(_) => {
                check_user()?;
                if self.changes.is_some() {
                    return Err(malformed("watch: this connection has one already"));
                }
                self.changes = Some(catalog.watch().map(move |name| response(id, Ok(Outcome::Changed(name)))).boxed());
            }
        }
        Ok(None)
    }

    /// Sends the responses to the open requests for signatures.
    async fn drain(&mut self, writer: &mut (impl AsyncWrite + Unpin)) {
        while writer.write_all(&self.output).await.is_ok() {
            self.output.clear();
            let Some(signed) = self.open.next().await else { return };
            put(&signed, &mut self.output);
        }
    }
}

/// A timeout that starts when it is first awaited: a request that never waits costs no timer.
#[derive(Default)]
struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    async fn expires(&mut self, after: Duration) {
        self.0.get_or_insert_with(|| Box::pin(sleep(after))).await;
    }
}

fn response(id: u64, outcome: Result<Outcome, Rejection>) -> PlainResponse {
    PlainResponse { id, outcome: Some(outcome.unwrap_or_else(|rejection| Outcome::Rejection(rejection.into()))) }
}
