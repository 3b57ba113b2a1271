//! Sockets to addresses that customers chose.
//!
//! Invariant: a socket is opened only to an IP address that is public, or in a network that the operator allows. The
//! address that was checked is the one that is dialed, so a name cannot change its meaning in between.
//! Source: IANA's registries of special-purpose addresses (RFC 6890).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::{Admission, Env};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::limits::{LOOKUP_WAIT, LOOKUPS_MAX, LOOKUPS_PER_ZONE_MAX, RESOLVED_MAX};

/// A range of IP addresses, such as `10.1.0.0/16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{address}/{bits}")]
pub struct Network {
    address: IpAddr,
    bits: u32,
}

impl Network {
    fn contains(&self, address: IpAddr) -> bool {
        let same = match (self.address, address) {
            (IpAddr::V4(ours), IpAddr::V4(other)) => (ours.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(ours), IpAddr::V6(other)) => (ours.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        same >= self.bits
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = text
            .split_once('/')
            .and_then(|(address, bits)| Some(Self { address: address.parse().ok()?, bits: bits.parse().ok()? }));
        let fits = |network: &Self| network.bits <= if network.address.is_ipv4() { 32 } else { 128 };
        parsed.filter(fits).ok_or_else(|| format!("`{text}` is not a network: write ADDRESS/BITS, such as 10.1.0.0/16"))
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

fn networks(list: &str) -> Vec<Network> {
    list.split_whitespace().map(|text| text.to_owned().try_into().expect("our own lists have only networks")).collect()
}

/// Addresses that are not public. Of IPv6 only 2000::/3 is; Teredo and 6to4 inside it can lead to private IPv4.
static NOT_PUBLIC: LazyLock<Vec<Network>> = LazyLock::new(|| {
    networks(
        "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24
         192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 224.0.0.0/3
         ::/3 4000::/2 8000::/1 2001::/23 2001:db8::/32 2002::/16 3fff::/20",
    )
});

/// Finds the addresses of a host name.
pub type Resolver = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> + Send + Sync>;

/// The resolver of the operating system. Each look-up occupies a thread.
pub fn system_resolver() -> Resolver {
    Arc::new(|host| {
        Box::pin(async move { Ok(tokio::net::lookup_host((host, 0)).await?.map(|found| found.ip()).collect()) })
    })
}

/// Opens sockets to key servers.
pub struct Sockets {
    pub(super) env: Env,
    resolver: Resolver,
    allowed: Vec<Network>,
    lookups: Admission<ZoneId>,
}

impl Sockets {
    /// Sockets to public addresses and to the networks `allowed`; in a demonstration also to this machine.
    pub fn new(env: Env, resolver: Resolver, allowed: &[Network], is_demo: bool) -> Self {
        let allowed = [allowed, &networks(if is_demo { "127.0.0.0/8 ::1/128" } else { "" })].concat();
        Self { env, resolver, allowed, lookups: Admission::new(LOOKUPS_MAX, LOOKUPS_PER_ZONE_MAX) }
    }

    pub(super) fn permits(&self, address: IpAddr) -> bool {
        let is_in = |networks: &[Network]| networks.iter().any(|network| network.contains(address.to_canonical()));
        is_in(&self.allowed) || !is_in(&NOT_PUBLIC)
    }

    /// Connects to the first permitted address of a host that answers. The caller limits the time.
    pub(super) async fn open(&self, zone: &ZoneId, host: &str, port: u16) -> Result<BoxIo, String> {
        let found = match host.parse() {
            Ok(address) => vec![address],
            Err(_) => self.resolve(zone, host).await.map_err(|error| format!("cannot resolve the name: {error}"))?,
        };
        let mut problem = "its address is not public".to_owned();
        for address in found.into_iter().filter(|address| self.permits(*address)).take(RESOLVED_MAX) {
            match self.env.net.dial(&SocketAddr::new(address.to_canonical(), port).to_string()).await {
                Ok(socket) => return Ok(socket),
                Err(error) => problem = error.to_string(),
            }
        }
        Err(problem)
    }

    async fn resolve(&self, zone: &ZoneId, host: &str) -> io::Result<Vec<IpAddr>> {
        let permit = loop {
            match self.lookups.try_admit(zone.clone()) {
                Ok(permit) => break permit,
                Err(_) => tokio::time::sleep(LOOKUP_WAIT).await,
            }
        };
        let lookup = (self.resolver)(host.to_owned());
        // A look-up cannot be cancelled, and the customer runs the name server: the permit lasts as long as the thread.
        let counted = tokio::spawn(async move {
            let _permit = permit;
            lookup.await
        });
        counted.await?
    }
}
