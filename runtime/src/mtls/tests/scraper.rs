//! The client side of a scraper, for the tests of [`crate::scrape`].

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use crate::env::Net;
use crate::id::Role;
use crate::mtls::channel::SERVER_NAME;
use crate::mtls::{ClientIo, HTTP1_ALPN, Tls};

impl Tls {
    /// A connection as a scraper makes it: it speaks HTTP/1.1.
    pub(crate) async fn connect_as_scraper(
        &self,
        address: &str,
        accept_roles: &'static [Role],
        net: &dyn Net,
    ) -> io::Result<ClientIo> {
        let mut config = (*self.client_config(accept_roles, None).map_err(io::Error::other)?).clone();
        config.alpn_protocols = vec![HTTP1_ALPN.to_vec()];
        let server = ServerName::try_from(SERVER_NAME).expect("the constant is a DNS name");
        let connected = TlsConnector::from(Arc::new(config)).connect(server, net.dial(address).await?).await?;
        self.revocable(address, connected, &self.current.load())
    }
}
