//! An HTTPS server for every name that the machine's edge node serves. It names the machine that signed.
//!
//! Usage: `cargo run -p cinnabar-rustls --example server -- SOCKET ADDRESS`

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_rustls::{Accepted, Acceptor, Options};
use rustls::crypto::aws_lc_rs::Ticketer;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

type Failure = Box<dyn Error + Send + Sync>;

/// Maximum time for a connection.
const VISIT_MAX: Duration = Duration::from_secs(30);
/// Maximum size of a request's head, in bytes.
const HEAD_BYTES_MAX: u64 = 8192;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let mut args = std::env::args().skip(1);
    let (socket, address) = args.next().zip(args.next()).ok_or("usage: server SOCKET ADDRESS")?;
    serve(socket.into(), TcpListener::bind(address).await?).await
}

/// Serves until the listener fails.
pub async fn serve(edge_socket: PathBuf, listener: TcpListener) -> Result<(), Failure> {
    let options = Options { ticketer: Some(Ticketer::new()?), ..Options::default() };
    let acceptor = Arc::new(Acceptor::new(&edge_socket, options));
    loop {
        let ((socket, peer), acceptor) = (listener.accept().await?, acceptor.clone());
        tokio::spawn(async move {
            if let Ok(Err(error)) = timeout(VISIT_MAX, respond(&acceptor, socket)).await {
                eprintln!("{peer}: {error}");
            }
        });
    }
}

async fn respond(acceptor: &Acceptor, socket: TcpStream) -> Result<(), Failure> {
    socket.set_nodelay(true)?;
    let Accepted { mut stream, signed } = acceptor.accept(socket).await?;
    // A real server passes the stream to its HTTP library here.
    let mut head = BufReader::new((&mut stream).take(HEAD_BYTES_MAX)).lines();
    while head.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let signer = signed.map_or_else(|| "resumed".to_owned(), |by| format!("{}/{}", by.data_center, by.machine));
    let response = format!("HTTP/1.1 200 OK\r\nx-cinnabar-signed-by: {signer}\r\nconnection: close\r\n\r\nhello\n");
    stream.write_all(response.as_bytes()).await?;
    Ok(stream.shutdown().await?)
}
