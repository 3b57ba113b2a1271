//! The text of a rollout's plan (docs/rollouts.md), and the URL that its check requests on a node.
//!
//! Invariant: a plan comes from a service, so a check reaches only a loopback address, whatever its placeholders hold.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use cinnabar_kv_api::limits::{PLAN_BYTES_MAX, SILENCE_MS_DEFAULT};
use cinnabar_kv_api::namespace::{Check, Machine, Plan, Stage};
use cinnabar_runtime::config::DurationMs;
use hyper::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

/// Shortest `silence`, in milliseconds: the time in a report, its check and its way each need up to a second.
const SILENCE_MS_MIN: u64 = 5_000;
/// All but the unreserved characters of RFC 3986.
pub(super) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanText {
    check: CheckText,
    stage: Vec<StageText>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckText {
    http: Option<String>,
    prometheus: Option<String>,
    node_label: Option<String>,
    silence: Option<DurationMs>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StageText {
    name: Option<String>,
    #[serde(default)]
    attributes: BTreeMap<String, Values>,
    percent: Option<u8>,
    bake: DurationMs,
    #[serde(default)]
    tolerate_percent: u8,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum Values {
    One(String),
    Several(BTreeSet<String>),
}

/// Parses a plan in TOML.
///
/// # Errors
/// A message that names the key and the problem.
pub fn parse(text: &str) -> Result<Plan, String> {
    if text.len() > PLAN_BYTES_MAX {
        return Err(format!("it has {} bytes, at most {PLAN_BYTES_MAX} are allowed", text.len()));
    }
    let PlanText { check, stage } = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
    let silence_ms = check.silence.map_or(SILENCE_MS_DEFAULT, |silence| silence.0);
    if silence_ms < SILENCE_MS_MIN {
        return Err(format!("check.silence: must be at least {}", DurationMs(SILENCE_MS_MIN)));
    }
    let check = match (check.http, check.prometheus, check.node_label) {
        (Some(url), None, None) => {
            // A digit fits into a port and into a path.
            expand(&url, |_| Some("1".to_owned())).map_err(|problem| format!("check.http: {problem}"))?;
            Check::Http(url)
        }
        (None, Some(query), label) => Check::Prometheus { query, node_label: label.unwrap_or_else(|| "node".into()) },
        _ => return Err("check: set either `http`, or `prometheus` and optionally `node_label`".to_owned()),
    };
    let stages = (1..).zip(stage).map(|(number, stage)| stage.into_stage(number)).collect::<Result<_, _>>()?;
    let plan = Plan { stages, check, silence_ms };
    plan.check().map_err(|error| error.to_string())?;
    Ok(plan)
}

impl StageText {
    fn into_stage(self, number: usize) -> Result<Stage, String> {
        let name = self.name.unwrap_or_else(|| number.to_string());
        if !(1..=64).contains(&name.len()) || name.contains(char::is_control) {
            return Err(format!("name of stage {number}: must have 1 to 64 bytes, and no control character"));
        }
        let as_set = |(label, values): (String, Values)| match values {
            Values::One(value) => (label, BTreeSet::from([value])),
            Values::Several(values) => (label, values),
        };
        Ok(Stage {
            name,
            attributes: self.attributes.into_iter().map(as_set).collect(),
            percent: self.percent.unwrap_or(100),
            bake_ms: self.bake.0,
            tolerate_percent: self.tolerate_percent,
        })
    }
}

/// The address and URL that a node of this stage requests.
///
/// # Errors
/// If the node lacks an attribute that the URL names, or the result is not a loopback URL.
pub fn target(url: &str, stage: &Stage, machine: &Machine) -> Result<(SocketAddr, Uri), String> {
    expand(url, |label| if label == "stage" { Some(stage.name.clone()) } else { machine.attribute(label).cloned() })
}

fn expand(url: &str, value_of: impl Fn(&str) -> Option<String>) -> Result<(SocketAddr, Uri), String> {
    let mut pieces = url.split('{');
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (label, rest) = piece.split_once('}').ok_or("a `{` has no `}`")?;
        let value = value_of(label).ok_or_else(|| format!("the node has no attribute `{}`", label.escape_debug()))?;
        expanded.extend(utf8_percent_encode(&value, ESCAPED));
        expanded.push_str(rest);
    }
    let found = expanded.parse::<Uri>().ok().and_then(|uri| Some((loopback(&uri)?, uri)));
    found.ok_or_else(|| "must be http://HOST:PORT/PATH with a loopback address or `localhost` as HOST".to_owned())
}

fn loopback(uri: &Uri) -> Option<SocketAddr> {
    let authority = uri.authority().filter(|_| uri.scheme_str() == Some("http"))?;
    let ip: IpAddr = match authority.host() {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    let port = if authority.as_str() == authority.host() { 80 } else { authority.port_u16()? };
    ip.is_loopback().then(|| SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_url(url: &str) -> Result<Plan, String> {
        parse(&format!("check.http = '{url}'\n[[stage]]\nbake = '5m'"))
    }

    #[test]
    fn a_plan_has_defaults_and_its_errors_name_the_key() {
        let stages = vec![Stage { name: "1".to_owned(), bake_ms: 300_000, ..Stage::default() }];
        let check = Check::Http("http://localhost/".to_owned());
        assert_eq!(with_url("http://localhost/"), Ok(Plan { stages, check, ..Plan::default() }));
        for (check, stage, key) in [
            ("prometheus = 'up'", "bake = '1s'\nprecent = 5", "precent"),
            ("prometheus = 'up'", "percent = 5", "bake"),
            ("prometheus = 'up'", "bake = '1s'\npercent = 0", "percent"),
            ("prometheus = 'up'", "bake = '1s'\ntolerate_percent = 100", "tolerate_percent"),
            ("prometheus = 'up'\nsilence = '1s'", "bake = '1s'", "check.silence"),
            ("prometheus = 'up'\nhttp = 'http://localhost/'", "bake = '1s'", "either"),
        ] {
            let error = parse(&format!("[check]\n{check}\n[[stage]]\n{stage}")).unwrap_err();
            assert!(error.contains(key), "{error}");
        }
    }

    #[test]
    fn a_check_reaches_only_the_loopback_interface() {
        for url in ["http://10.0.0.1/", "https://127.0.0.1/", "http://localhost.example/", "http://[::1]:99999/", "/"] {
            assert!(with_url(url).unwrap_err().starts_with("check.http"), "{url}");
        }
        let attributes = [("port", "8081"), ("host", "10.0.0.1"), ("zone", "a/b c")];
        let attributes = attributes.map(|(label, value)| (label.to_owned(), value.to_owned())).into();
        let machine = Machine { name: "m1".to_owned(), attributes };
        let of = |url| target(url, &Stage { name: "one".to_owned(), ..Stage::default() }, &machine);
        let (address, uri) = of("http://[::1]:{port}/{stage}/{node}?zone={zone}").unwrap();
        assert_eq!(address.to_string(), "[::1]:8081");
        assert_eq!(uri.path_and_query().unwrap().as_str(), "/one/m1?zone=a%2Fb%20c");
        assert!(of("http://{host}/").is_err());
        assert!(of("http://localhost/{rack}").unwrap_err().contains("no attribute `rack`"));
    }
}
