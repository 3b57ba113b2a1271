//! The service on every host that the checks of rollouts request. The path of a request decides its health.

use cinnabar_runtime::env::BoxIo;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream};

/// Its address on each host.
pub const ADDRESS: &str = "127.0.0.1:8080";
/// Beginning of a path that gets status 200.
pub const HEALTHY: &str = "healthy";
/// Beginning of a path that gets status 500.
pub const FAILING: &str = "failing";
/// Beginning of a path that gets no response.
pub const SILENT: &str = "silent";

/// Connects to the service of the host whose turn it is. No fault of the network affects this.
pub fn connect() -> BoxIo {
    let (ours, theirs) = tokio::io::duplex(1024);
    tokio::spawn(respond(theirs));
    Box::new(ours)
}

async fn respond(stream: DuplexStream) -> std::io::Result<()> {
    let (mut stream, mut request) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut request).await? > 0 {
        if request.ends_with("\r\n\r\n") && !request.contains(SILENT) {
            let status = if request.contains(FAILING) { "500 Internal Server Error" } else { "200 OK" };
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await?;
        }
    }
    Ok(())
}
