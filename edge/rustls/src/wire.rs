//! The stream to a visitor, until the server's first flight.
//!
//! Invariant: all received bytes are kept, at most [`OPENING_BYTES_MAX`] and one read, so that another connection can
//! process them again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use rustls::server::{Acceptor, ClientHello};
use rustls::{NamedGroup, ServerConfig, ServerConnection};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::error::HandshakeError;
use crate::hello::{HelloError, receive};
use crate::limits::{HELLO_READ_BYTES, OPENING_BYTES_MAX};

/// The application protocol of an ACME CA's validation, RFC 8737.
pub const ACME: &[u8] = b"acme-tls/1";

/// A connection whose first flight is ready to be sent.
pub struct Flight {
    /// The connection; version, cipher suite and protocol are negotiated.
    pub connection: ServerConnection,
    pub(crate) config: Arc<ServerConfig>,
}

/// The parts of a ClientHello that select the settings of its connection.
pub struct Hello {
    /// In lower case and without a dot at its end.
    pub name: String,
    /// Does the client offer [`ACME`] and no other protocol?
    pub is_validation: bool,
    /// Does the client list P-384 before X25519 and P-256? Only then it is offered: rustls 0.23.49 ranks P-384 above
    /// both, and would cost every client without post-quantum groups a HelloRetryRequest.
    pub(crate) prefers_p384: bool,
}

impl Hello {
    fn of(hello: &ClientHello<'_>) -> Result<Self, HandshakeError> {
        let curves = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let first = hello.named_groups().unwrap_or_default().iter().find(|group| curves.contains(group));
        Ok(Self {
            name: hello.server_name().ok_or(HandshakeError::NoName)?.trim_end_matches('.').to_owned(),
            is_validation: hello.alpn().is_some_and(|offered| offered.eq([ACME])),
            prefers_p384: first == Some(&NamedGroup::secp384r1),
        })
    }
}

/// Lets a connection process bytes from the visitor.
pub(crate) fn feed(connection: &mut ServerConnection, mut bytes: &[u8]) -> Result<(), HandshakeError> {
    while !bytes.is_empty() && connection.read_tls(&mut bytes)? > 0 {
        connection.process_new_packets()?;
    }
    Ok(())
}

/// A visitor's stream, and the bytes that were read from it.
pub struct Wire<IO> {
    socket: IO,
    /// Everything that the visitor has sent.
    pub(crate) received: Vec<u8>,
    /// Length of the HelloRetryRequest in bytes, if one was sent.
    pub(crate) sent: usize,
    /// The span of the handshake; empty if it is not sampled.
    pub(crate) traceparent: String,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Wire<IO> {
    /// `received` comes from [`receive`]. `traceparent` is a W3C Trace Context, or empty.
    pub fn new(socket: IO, received: Vec<u8>, traceparent: String) -> Self {
        Self { socket, received, sent: 0, traceparent }
    }

    /// Prepares the first flight with settings that have their own key and provider.
    ///
    /// # Errors
    /// [`HandshakeError::Tls`].
    pub fn local_flight(&mut self, config: Arc<ServerConfig>) -> Result<Flight, HandshakeError> {
        let mut connection = ServerConnection::new(config.clone())?;
        let processed = feed(&mut connection, &self.received);
        self.take_over(&mut connection, 0, processed)?;
        Ok(Flight { connection, config })
    }

    /// Sends the first flight and completes the handshake. The caller enforces the deadline.
    ///
    /// # Errors
    /// [`HandshakeError::Tls`], [`HandshakeError::Io`].
    pub async fn finish(self, flight: Flight) -> Result<TlsStream<IO>, HandshakeError> {
        let Flight { connection, config } = flight;
        // tokio-rustls has no other way to take over a connection.
        Ok(TlsAcceptor::from(config).accept_with(self.socket, |unused| *unused = connection).await?)
    }

    /// Sends the alert for an error that came before [`Wire::finish`].
    pub fn refuse(&mut self, error: &HandshakeError) {
        if let Some(alert) = error.alert() {
            self.send_last(&alert);
        }
    }

    /// Reads and parses the first ClientHello.
    pub(crate) async fn receive_hello(&mut self) -> Result<Hello, HandshakeError> {
        self.received = receive(&mut self.socket).await.map_err(|error| match error {
            HelloError::Io(error) => HandshakeError::Io(error),
            HelloError::Malformed(problem) => HandshakeError::NoHello(problem),
        })?;
        self.hello()
    }

    /// Parses the first ClientHello.
    ///
    /// # Errors
    /// [`HandshakeError`]: it is malformed, or has no server name.
    pub fn hello(&mut self) -> Result<Hello, HandshakeError> {
        let (mut acceptor, mut bytes) = (Acceptor::default(), self.received.as_slice());
        while acceptor.read_tls(&mut bytes)? > 0 {
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => return Hello::of(&accepted.client_hello()),
                Err((error, mut alert)) => {
                    let mut record = Vec::new();
                    alert.write_all(&mut record)?;
                    self.send_last(&record);
                    return Err(error.into());
                }
            }
        }
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }

    /// Sends the HelloRetryRequest if this has not been done, and reads more bytes.
    pub(crate) async fn await_second_hello(&mut self, connection: &mut ServerConnection) -> Result<(), HandshakeError> {
        let request = output(connection)?;
        self.socket.write_all(&request).await?;
        self.socket.flush().await?;
        self.sent += request.len();
        if self.received.len() >= OPENING_BYTES_MAX {
            return Err(HandshakeError::TooLong);
        }
        self.received.reserve(HELLO_READ_BYTES);
        match self.socket.read_buf(&mut self.received).await? {
            0 => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            _ => Ok(()),
        }
    }

    /// Drops the first `sent` bytes of a connection's output, which an earlier connection has sent. If the connection
    /// has failed, sends its alert.
    pub(crate) fn take_over(
        &mut self,
        connection: &mut ServerConnection,
        sent: usize,
        processed: Result<(), HandshakeError>,
    ) -> Result<(), HandshakeError> {
        let mut again = vec![0; sent];
        let mut room = again.as_mut_slice();
        while !room.is_empty() && connection.write_tls(&mut room)? > 0 {}
        if processed.is_err() {
            self.send_last(&output(connection)?);
        }
        processed
    }

    /// Does not wait, since the visitor may not read it.
    fn send_last(&mut self, alert: &[u8]) {
        let _ = Pin::new(&mut self.socket).poll_write(&mut Context::from_waker(Waker::noop()), alert);
    }
}

/// All bytes that a connection wants to send.
fn output(connection: &mut ServerConnection) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut bytes)?;
    }
    Ok(bytes)
}
