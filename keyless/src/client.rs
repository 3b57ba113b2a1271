//! A client of one connection: many requests are open at once, and replies are matched by id.
//!
//! Flow: [`Client::new`] returns the client and the future that reads and writes its connection. The caller limits the
//! time of each request by dropping it.
//! Invariant: a server cannot make the client read more messages than it has sent, or keep more than `open_max`
//! requests. A signature is returned as it came: the caller verifies it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::message::{ErrorCode, Header, Message, Selector};
use super::operation::{Operation, opcode};

/// Reason why a request has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The server sent this error.
    #[error(transparent)]
    Refused(#[from] ErrorCode),
    /// Too many requests are open, or wait to be written. Nothing was sent.
    #[error("too many requests are open")]
    Full,
    /// The connection ended. A request may be repeated on another one.
    #[error("the connection is closed")]
    Closed,
    /// The connection failed, with this message of its stream.
    #[error("{0}")]
    Broken(String),
    /// The server does not follow the protocol.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
}

impl From<std::io::Error> for ClientError {
    fn from(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::UnexpectedEof { Self::Closed } else { Self::Broken(error.to_string()) }
    }
}

/// The requests that wait for a reply.
#[derive(Debug, Default)]
struct Open {
    next_id: u32,
    waiting: HashMap<u32, oneshot::Sender<Result<Message, ErrorCode>>>,
}

/// Sends requests over one connection. Clones share it; it is closed when the last one is dropped.
#[derive(Debug, Clone)]
pub struct Client {
    open: Arc<Mutex<Open>>,
    requests: mpsc::Sender<Vec<u8>>,
}

impl Client {
    /// A client with at most `open_max` open requests, and the future that serves its connection. The future returns
    /// the reason why the connection ended. Dropping it closes the connection.
    pub fn new<S: AsyncRead + AsyncWrite>(
        stream: S,
        open_max: usize,
    ) -> (Self, impl Future<Output = ClientError> + use<S>) {
        let (requests, queued) = mpsc::channel(open_max.max(1));
        let client = Self { open: Arc::default(), requests };
        let open = client.open.clone();
        let connection = async move {
            let (reader, writer) = tokio::io::split(stream);
            let unanswered = AtomicU64::new(0);
            let ended = tokio::select! {
                biased;
                ended = read(reader, &open, &unanswered) => ended,
                ended = write(writer, queued, &unanswered) => ended,
            };
            ended.err().unwrap_or(ClientError::Closed)
        };
        (client, connection)
    }

    /// Requests a signature. Safe to cancel.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn sign(&self, selector: Selector, operation: &Operation) -> Result<Bytes, ClientError> {
        let request = Message { selector, ..Message::new(0, operation.opcode(), operation.payload().clone()) };
        let signature = self.call(request, opcode::SUCCESS).await?;
        if signature.is_empty() { Err(ClientError::Protocol("an empty signature")) } else { Ok(signature) }
    }

    /// Checks that the server answers. Safe to cancel.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn ping(&self) -> Result<(), ClientError> {
        self.call(Message::new(0, opcode::PING, Bytes::new()), opcode::PONG).await.map(drop)
    }

    async fn call(&self, request: Message, expected: u8) -> Result<Bytes, ClientError> {
        let (sender, reply) = oneshot::channel();
        let id = {
            let mut open = self.open.lock();
            if open.waiting.len() >= self.requests.max_capacity() {
                return Err(ClientError::Full);
            }
            while open.waiting.contains_key(&open.next_id) {
                open.next_id = open.next_id.wrapping_add(1);
            }
            let id = open.next_id;
            open.next_id = id.wrapping_add(1);
            open.waiting.insert(id, sender);
            id
        };
        let _entry = Entry { open: &self.open, id };
        self.requests.try_send(Message { id, ..request }.encode()?).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ClientError::Full,
            mpsc::error::TrySendError::Closed(_) => ClientError::Closed,
        })?;
        let reply = tokio::select! {
            biased;
            reply = reply => reply.map_err(|_| ClientError::Closed)?,
            () = self.requests.closed() => return Err(ClientError::Closed),
        };
        let reply = reply.map_err(|_| ClientError::Protocol("a malformed reply"))?;
        match (reply.opcode, &reply.payload[..]) {
            (found, _) if found == expected => Ok(reply.payload),
            (opcode::ERROR, [code]) => Err(ErrorCode::from_byte(*code).unwrap_or(ErrorCode::Internal).into()),
            _ => Err(ClientError::Protocol("a reply of the wrong kind")),
        }
    }
}

/// Forgets a request when its caller has the reply or gives up.
struct Entry<'a> {
    open: &'a Mutex<Open>,
    id: u32,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.open.lock().waiting.remove(&self.id);
    }
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    open: &Mutex<Open>,
    unanswered: &AtomicU64,
) -> Result<(), ClientError> {
    loop {
        let header = Header::read(&mut reader).await?;
        if unanswered.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_err() {
            return Err(ClientError::Protocol("more replies than requests"));
        }
        let body = header.read_body(&mut reader).await?;
        // A late reply has no caller any more.
        let caller = open.lock().waiting.remove(&header.id);
        if let Some(caller) = caller {
            drop(caller.send(Message::decode(header, body)));
        }
    }
}

async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut queued: mpsc::Receiver<Vec<u8>>,
    unanswered: &AtomicU64,
) -> Result<(), ClientError> {
    while let Some(request) = queued.recv().await {
        unanswered.fetch_add(1, Ordering::Relaxed);
        writer.write_all(&request).await?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cinnabar_edge_api::{Input, Scheme};
    use futures::FutureExt;
    use tokio::io::DuplexStream;
    use tokio::task::JoinHandle;

    use super::*;

    fn connected(open_max: usize) -> (Client, DuplexStream, JoinHandle<ClientError>) {
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let (client, connection) = Client::new(ours, open_max);
        (client, theirs, tokio::spawn(connection))
    }

    async fn sign(client: &Client, byte: u8) -> Result<Bytes, ClientError> {
        let operation = Operation::new(Scheme::EcdsaSecp256r1Sha256, &Input::Digest(vec![byte; 32].into()));
        client.sign(Selector::default(), &operation).await
    }

    async fn request(server: &mut DuplexStream) -> Message {
        let header = Header::read(server).await.unwrap();
        Message::decode(header, header.read_body(server).await.unwrap()).unwrap()
    }

    async fn reply(server: &mut DuplexStream, id: u32, opcode: u8, payload: &[u8]) {
        server.write_all(&Message::new(id, opcode, payload.to_vec().into()).encode().unwrap()).await.unwrap();
    }

    #[tokio::test]
    async fn replies_in_any_order_reach_their_requests() {
        let (client, mut server, _) = connected(8);
        let serve = async {
            let requests = [request(&mut server).await, request(&mut server).await, request(&mut server).await];
            for Message { id, payload, .. } in requests.into_iter().rev() {
                let opcode = if payload[0] == 2 { opcode::ERROR } else { opcode::SUCCESS };
                reply(&mut server, id, opcode, &payload[..1]).await;
            }
        };
        let (one, two, three, ()) = tokio::join!(sign(&client, 1), sign(&client, 2), sign(&client, 3), serve);
        assert_eq!([one, two, three], [Ok(vec![1].into()), Err(ErrorCode::KeyNotFound.into()), Ok(vec![3].into())]);
    }

    #[tokio::test]
    async fn a_late_reply_is_dropped_and_one_too_many_closes_the_connection() {
        let (client, mut server, connection) = connected(1);
        assert_eq!(sign(&client, 1).now_or_never(), None);
        let late = request(&mut server).await.id;
        let serve = async {
            let id = request(&mut server).await.id;
            reply(&mut server, late, opcode::SUCCESS, b"late").await;
            reply(&mut server, id, opcode::SUCCESS, b"right").await;
            reply(&mut server, id, opcode::SUCCESS, b"again").await;
        };
        assert_eq!(tokio::join!(sign(&client, 2), serve).0.unwrap(), &b"right"[..]);
        assert_eq!(connection.await.unwrap(), ClientError::Protocol("more replies than requests"));
        assert_eq!(client.ping().await, Err(ClientError::Closed));
    }

    #[tokio::test]
    async fn open_requests_are_limited_and_end_with_the_connection() {
        let (client, mut server, _) = connected(1);
        let silent = async {
            request(&mut server).await;
            assert_eq!(client.ping().await, Err(ClientError::Full));
            drop(server);
        };
        assert_eq!(tokio::join!(sign(&client, 1), silent).0, Err(ClientError::Closed));
    }
}
