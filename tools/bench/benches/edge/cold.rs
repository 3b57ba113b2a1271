//! Restart of an edge node with many certificates and policies in its store: the time until it is ready, and the time
//! from then until the first handshake with a key that it holds.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_harness::edge::EdgeFixture;
use cinnabar_harness::report::{hundredths, median_of, require};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;

use crate::handshake::visit;
use crate::upload::{DOMAIN, Issuer, Shop};
use crate::{Fallible, Plan};

/// Data center of the edge node: its machine satisfies every policy of this part.
const WHERE: &str = "fra";
/// Number of customers that upload at the same time.
const CUSTOMERS: usize = 8;
/// Maximum time until the edge node is ready, in seconds.
const READY_S: f64 = 3.0;
/// Maximum time from then until the first handshake, in milliseconds.
const HANDSHAKE_MS: f64 = 50.0;
/// Time limit of every wait in this part.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Policies that are all different and all satisfied in Frankfurt: each one excludes a different set of other data
/// centers, given as bits.
fn policy(n: usize) -> String {
    let base = ["region: EU", "(region: EU or country: US)"][n / 127 % 2];
    let others = ["iad", "gru", "lhr", "nrt", "cdg", "mad", "ams"].iter().enumerate();
    let named = others.filter(|(bit, _)| (n % 127 + 1) >> bit & 1 == 1);
    named.fold(base.to_owned(), |policy, (_, name)| format!("{policy} and (not dc: {name})"))
}

/// Fills the store through the customers' API.
async fn fill(shop: &Arc<Shop>, issuer: &Arc<Issuer>, certificates: usize, policies: usize) -> Fallible<()> {
    let mut uploads = JoinSet::new();
    for customer in 0..CUSTOMERS {
        let (shop, issuer) = (shop.clone(), issuer.clone());
        uploads.spawn(async move {
            let connection = shop.customer();
            for n in (customer..certificates).step_by(CUSTOMERS) {
                let body = issuer.body(&format!("c{n}.{DOMAIN}"), &policy(n % policies))?;
                shop.upload(&connection, body).await?;
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
        });
    }
    while let Some(done) = uploads.join_next().await {
        done??;
    }
    Ok(())
}

/// Returns the rows of this part.
pub async fn run(
    plan: &Plan,
    fixture: &mut EdgeFixture,
    shop: &Arc<Shop>,
    issuer: &Arc<Issuer>,
    visitor: &TlsConnector,
) -> Fallible<Vec<Value>> {
    let (certificates, policies) = if plan.quick { (300, 20) } else { (10_000, 200) };
    plan.progress(&format!("cold: uploading {certificates} certificates under {policies} policies"));
    fill(shop, issuer, certificates, policies).await?;
    let edge = fixture.edge_mut(WHERE);
    let mut runs = Vec::new();
    for round in 0..plan.repeats {
        plan.progress(&format!("cold: start {}", round + 1));
        edge.stop_node();
        let begun = Instant::now();
        edge.launch_node();
        while edge.readiness().is_none_or(|answer| answer.status != 200) {
            if begun.elapsed() > WAIT_MAX {
                return Err("the edge node does not become ready".into());
            }
            sleep(POLL_INTERVAL).await;
        }
        let (ready, since) = (begun.elapsed(), Instant::now());
        let name = format!("c{}.{DOMAIN}", round * 7 % certificates);
        while let Err(problem) = visit(visitor, edge.visitors, &name).await {
            if since.elapsed() > WAIT_MAX {
                return Err(format!("{name} is not served: {problem}").into());
            }
            sleep(Duration::from_millis(1)).await;
        }
        runs.push(json!({ "certificates": certificates, "policies": policies,
            "ready_s": hundredths(ready.as_secs_f64()),
            "handshake_ms": hundredths(since.elapsed().as_secs_f64() * 1e3) }));
    }
    let mut row = median_of(&runs);
    require(&mut row, "ready_s", READY_S);
    require(&mut row, "handshake_ms", HANDSHAKE_MS);
    Ok(vec![row])
}
