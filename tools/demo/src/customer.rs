//! The demonstration's customer: a shop with two certificates, uploaded through the Cloudflare-compatible API.

use std::fs;

use cinnabar_harness::Fallible;
use cinnabar_harness::edge::ZONE;
use serde_json::json;

use crate::world::World;

/// The shop.
pub const HOST: &str = "shop.example";
/// Policy of the shop's keys.
pub const POLICY: &str = "region: EU and (not country: FR)";
/// Names of the two certificates, and whether the key is RSA.
pub const CERTIFICATES: [(&str, bool); 2] = [("ecdsa", false), ("rsa", true)];

/// The Cloudflare-compatible API's call as a shell command.
pub fn shown(world: &World) -> String {
    format!(
        "curl https://{}/client/v4/zones/{ZONE}/custom_certificates -H 'Authorization: Bearer …' \\\n     --json '{{\"certificate\":…,\"private_key\":…,\"policy\":\"{POLICY}\",\"type\":\"sni_custom\"}}'",
        world.fixture.core.customers
    )
}

/// Uploads one of the certificates: with the request that [`shown`] prints, or with `cinnabar cert add` if the reader
/// has no curl to repeat it.
pub fn upload(world: &World, (name, rsa): (&str, bool), curl: bool) -> Fallible<String> {
    if !curl {
        return Ok(world.fixture.upload(name, &[HOST], rsa, POLICY));
    }
    let (certificate, key) = world.fixture.certificate(name, &[HOST], rsa);
    let body = json!({ "certificate": fs::read_to_string(certificate)?, "private_key": fs::read_to_string(key)?,
        "policy": POLICY, "type": "sni_custom" });
    let token = fs::read_to_string(&world.fixture.token)?;
    let answer = world.fixture.core.cloudflare(&format!("zones/{ZONE}/custom_certificates"), &token, &body)?;
    let id = answer["result"]["id"].as_str().map(str::to_owned);
    id.ok_or_else(|| format!("the upload answered {answer}").into())
}
