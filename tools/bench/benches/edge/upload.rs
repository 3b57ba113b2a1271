//! Time from an upload to a handshake at every edge node: complete data centers, without simulated distances.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::closed_loop::histogram;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::edge::EdgeFixture;
use cinnabar_harness::https::{Https, trusting};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::report::{hundredths, require};
use cinnabar_harness::sites;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;

use crate::cold;
use crate::handshake::{visit, visitor};
use crate::{Fallible, Plan};

/// The measured zone, and its domain.
const ZONE: &str = "measured";
pub const DOMAIN: &str = "measured.example";
/// A policy that already has a key.
pub const KNOWN: &str = "region: EU and (not country: FR)";
/// The data centers.
const WHERE: [&str; 6] = ["iad", "lhr", "cdg", "fra", "mad", "nrt"];
/// Time between two visits of an edge node that does not serve the name yet.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum wait for an edge node to serve an upload.
const SERVED_MAX: Duration = Duration::from_secs(20);
/// Maximum time from an upload until every edge node serves it, p99, in milliseconds.
const EVERYWHERE_MS: f64 = 300.0;

/// The measured system, as seen by its customers.
pub struct Shop {
    edges: Vec<SocketAddr>,
    customers: SocketAddr,
    trust: Arc<rustls::ClientConfig>,
    token: String,
}

/// A customer's CA.
pub struct Issuer(CertifiedIssuer<'static, KeyPair>);

impl Issuer {
    fn new() -> Fallible<Self> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "measured");
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?))
    }

    /// A request that uploads a new certificate of a name under a policy.
    pub fn body(&self, name: &str, policy: &str) -> Fallible<Bytes> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let leaf = CertificateParams::new(vec![name.to_owned()])?.signed_by(&key, &self.0)?;
        let body = json!({ "certificate": leaf.pem() + &self.0.pem(), "private_key": key.serialize_pem(),
            "policy": policy, "acknowledge": ["few-holders"] });
        Ok(body.to_string().into())
    }
}

/// Starts some of the data centers in `sites`, at these distances.
pub fn system(directory: &Path, data_centers: &[&'static str], round_trip_us: fn(&str, &str) -> u32) -> EdgeFixture {
    let setup = Setup { demo: true, inventory: &sites::inventory(), schema: None };
    let mut fixture = Fixture::prepared_with(Cluster::measured(3, Directory::within(directory)), &setup);
    fixture.start();
    let fixture = EdgeFixture::routed(fixture, data_centers, round_trip_us, "");
    fixture.upload("known", &["shop.example"], false, KNOWN);
    fixture
}

impl Shop {
    fn new(fixture: &EdgeFixture) -> Fallible<Self> {
        Ok(Self {
            edges: fixture.edges.iter().map(|edge| edge.visitors).collect(),
            customers: fixture.core.customers,
            trust: trusting(&fixture.core.directory.join("web.pem"))?,
            token: fixture.core.zone(ZONE, DOMAIN, &["--keys-max", "100000", "--changes-per-minute", "100000"]),
        })
    }

    /// A customer's connection.
    pub fn customer(&self) -> Https {
        Https::new(self.customers, self.trust.clone())
    }

    /// Uploads a certificate.
    pub async fn upload(&self, customer: &Https, body: Bytes) -> Fallible<()> {
        Ok(customer.post(&format!("/v1/zones/{ZONE}/certificates"), &self.token, body).await.map(drop)?)
    }

    /// Uploads a certificate; returns the time until the answer, and the time until every edge node had served it.
    async fn everywhere(
        &self,
        customer: &Https,
        visitor: &TlsConnector,
        name: &str,
        body: Bytes,
    ) -> Fallible<(Duration, Duration)> {
        let (begun, mut visits) = (Instant::now(), JoinSet::new());
        for edge in self.edges.clone() {
            let (visitor, name) = (visitor.clone(), name.to_owned());
            visits.spawn(async move {
                while let Err(problem) = visit(&visitor, edge, &name).await {
                    if begun.elapsed() > SERVED_MAX {
                        return Err(format!("{edge} does not serve {name}: {problem}"));
                    }
                    sleep(POLL_INTERVAL).await;
                }
                Ok(begun.elapsed())
            });
        }
        self.upload(customer, body).await?;
        let (answered, mut last) = (begun.elapsed(), Duration::ZERO);
        while let Some(visited) = visits.join_next().await {
            last = last.max(visited??);
        }
        Ok((answered, last))
    }
}

/// A new policy for the same machines: each one names a different set of other data centers, given as bits.
fn unused_policy(n: usize) -> String {
    let others = ["iad", "gru", "lhr", "nrt"].iter().enumerate().filter(|(bit, _)| (n + 1) >> bit & 1 == 1);
    others.fold(KNOWN.to_owned(), |policy, (_, name)| format!("{policy} and (not dc: {name})"))
}

/// Returns the rows of both parts that need a complete system.
pub async fn measure(plan: &Plan, directory: &Path) -> Fallible<(Vec<Value>, Vec<Value>)> {
    plan.progress("upload: starting the system");
    let mut fixture = system(directory, &WHERE, |_, _| 0);
    let shop = Arc::new(Shop::new(&fixture)?);
    let (issuer, customer) = (Arc::new(Issuer::new()?), shop.customer());
    let visitor = visitor(issuer.0.der())?;
    let mut rows = Vec::new();
    for (what, count) in [("has its key", plan.repeats * 20), ("new", (plan.repeats * 3).min(15))] {
        plan.progress(&format!("upload: the policy {what}"));
        let (mut answers, mut times) = (histogram(), histogram());
        for n in 0..count {
            let policy = if what == "new" { unused_policy(n) } else { KNOWN.to_owned() };
            let name = format!("{}{n}.{DOMAIN}", &what[..1]);
            let body = issuer.body(&name, &policy)?;
            let (answered, everywhere) = shop.everywhere(&customer, &visitor, &name, body).await?;
            answers.saturating_record(u64::try_from(answered.as_nanos())?);
            times.saturating_record(u64::try_from(everywhere.as_nanos())?);
        }
        let ms = |times: &hdrhistogram::Histogram<u64>, at| hundredths(times.value_at_quantile(at) as f64 / 1e6);
        let mut row = json!({ "policy": what, "edges": shop.edges.len(), "operations": count,
            "answered_p50_ms": ms(&answers, 0.5), "p50_ms": ms(&times, 0.5), "p99_ms": ms(&times, 0.99) });
        if what != "new" {
            require(&mut row, "p99_ms", EVERYWHERE_MS);
        }
        rows.push(row);
    }
    let cold = cold::run(plan, &mut fixture, &shop, &issuer, &visitor).await?;
    Ok((rows, cold))
}
