//! A plan's Prometheus query: one instant query, and its result for each node.
//!
//! Source: <https://prometheus.io/docs/prometheus/latest/querying/api/#instant-queries>.
//! Invariant: only a sample is health. The plan's author learns of no value or label, only whether a sample is 0.

use std::collections::BTreeMap;
use std::time::Duration;

use cinnabar_runtime::http::{Body, Client, Limits};
use hyper::Request;
use percent_encoding::utf8_percent_encode;
use serde_json::Value;

use super::plan::ESCAPED;
use super::report::{Verdict, printable};
use crate::node::Node;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(3), response_bytes_max: 16 * 1024 * 1024 };

/// The result of a query.
#[derive(Debug)]
pub struct Samples {
    /// Are all samples of a node healthy? No name stands for all nodes.
    by_node: Result<BTreeMap<Option<String>, bool>, String>,
}

impl Samples {
    /// The verdict for the node with this name.
    pub fn verdict(&self, name: &str) -> Verdict {
        let by_node = match &self.by_node {
            Ok(by_node) => by_node,
            Err(problem) => return Verdict::Unknown(printable(&format!("Prometheus: {problem}"))),
        };
        match [by_node.get(&None).copied(), by_node.get(&Some(name.to_owned())).copied()] {
            [None, None] => Verdict::Unknown("the query has no sample for it".to_owned()),
            found if found.contains(&Some(false)) => Verdict::Failed("the query returned 0".to_owned()),
            _ => Verdict::Healthy,
        }
    }
}

/// Evaluates a query at this voter's Prometheus.
pub async fn query(node: &Node, query: &str, node_label: &str) -> Samples {
    Samples { by_node: fetch(node, query).await.and_then(|answer| read(&answer, node_label)) }
}

async fn fetch(node: &Node, query: &str) -> Result<Value, String> {
    let address = *node.prometheus.get().ok_or("the leader's configuration has no key `prometheus`")?;
    let target = format!("/api/v1/query?timeout=3s&query={}", utf8_percent_encode(query, ESCAPED));
    let request = Request::get(target).body(Body::empty()).map_err(|error| error.to_string())?;
    let client = Client::plain(address, LIMITS, node.env.net.clone());
    let response = client.fetch(request).await.map_err(|error| error.to_string())?;
    serde_json::from_slice(response.body()).map_err(|_| format!("status {} without JSON", response.status().as_u16()))
}

fn read(answer: &Value, node_label: &str) -> Result<BTreeMap<Option<String>, bool>, String> {
    if answer["status"] != "success" {
        // Other errors than those of the syntax may quote series.
        let field = if answer["errorType"] == "bad_data" { "error" } else { "errorType" };
        return Err(format!("the query failed: {}", answer[field].as_str().unwrap_or("no reason")));
    }
    let samples = answer["data"]["result"].as_array().filter(|_| answer["data"]["resultType"] == "vector");
    let mut by_node = BTreeMap::new();
    for sample in samples.ok_or("the query's result is not an instant vector")? {
        let value = sample["value"][1].as_str().and_then(|value| value.parse::<f64>().ok());
        if let Some(value) = value.filter(|value| !value.is_nan()) {
            let node = sample["metric"][node_label].as_str().map(str::to_owned);
            *by_node.entry(node).or_insert(true) &= value != 0.0;
        }
    }
    Ok(by_node)
}
