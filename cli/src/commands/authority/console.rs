//! `cinnabar console`: a link that signs a browser in once, or the console on this machine ([`forwarder`]).

mod forwarder;

use std::net::SocketAddr;

use cinnabar_authority_api::http::SessionLink;
use hyper::Method;
use serde_json::json;

use super::Reply;
use super::rest::{AuthorityArgs, Call};
use crate::commands::connect::block_on;
use crate::commands::error::{CliError, failed};
use crate::commands::report::{Format, print};

/// Options of `cinnabar console`.
#[derive(clap::Args)]
#[group(skip)]
pub struct Console {
    /// Serve the console at this loopback address, such as 127.0.0.1:0, and keep it signed in until you stop this
    /// command. The browser then needs to trust no certificate. On a shared machine, use port 0.
    #[arg(long, value_name = "IP:PORT", conflicts_with = "curl")]
    listen: Option<SocketAddr>,
    /// The authority's address for browsers, such as `https://keys.example`. Without it, the link has the host that
    /// this command calls, and the port for customers.
    #[arg(long, value_name = "URL", conflicts_with = "listen")]
    origin: Option<String>,
}

/// The call that makes a link.
fn link_call() -> Call<'static> {
    Call { method: Method::POST, ..Call::get("/v1/session_links") }
}

/// Runs the command.
pub fn run(console: Console, at: AuthorityArgs, format: Format) -> Result<(), CliError> {
    if let Some(address) = console.listen {
        return block_on(forwarder::serve(address, at.filled()?, format));
    }
    let Some(Reply { body: answer, .. }) = at.call::<SessionLink>(&link_call())? else { return Ok(()) };
    let [(_, authority), (_, url)] = at.filled()?.addresses().map(|(name, address)| (name, address.take()));
    let of_operator = || Some(format!("https://{}:{}", authority?.rsplit_once(':')?.0, answer.port?));
    let origin = console.origin.or(url).or_else(of_operator).ok_or_else(|| {
        failed("the authority has no `customers.listen` for browsers: use `cinnabar console --listen 127.0.0.1:0`")
    })?;
    // A browser sends the part after `#` to no server, so it is in no log.
    let url = format!("{}/console/#link={}", origin.trim_end_matches('/'), answer.link.expose());
    print(format, &json!({ "url": url, "expires_on": answer.expires_on }), None)
}
