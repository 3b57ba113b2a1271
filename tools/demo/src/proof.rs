//! Step 4: attacks the key from inside the excluded data center.
//!
//! The attacker has the machine's own attribute key, unsealed, and the policy's ciphertext from the machine's copy of
//! the store. The attack skips the check whether the key satisfies the policy, and tries to decrypt with every choice
//! of the policy's wires.

use std::process::Command;
use std::time::Duration;

use cinnabar_abe::{AttributeKey, Ciphertext};
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::PolicyCiphertext;
use cinnabar_edge::identity::{KeyFile, Pins, Sealing};
use cinnabar_harness::Fallible;
use cinnabar_harness::intruder::attack;
use cinnabar_harness::process::{BINARY, run};
use cinnabar_runtime::Env;
use serde_json::Value;

use crate::customer::POLICY;
use crate::world::World;
use crate::{mark, say};

/// The data center that the policy excludes, and one that it does not exclude: the same attack must succeed there.
const ATTACKED: &str = "cdg";
const CONTROL: &str = "fra";
/// Time limit of a list of keys.
const LIST_MAX: Duration = Duration::from_secs(30);

/// The attribute key that an intruder finds on a machine, running or not.
pub fn stolen_key(world: &World, id: &str) -> Fallible<AttributeKey> {
    let data = world.fixture.edge(id).dir.join("data");
    let pins = Pins::load(&data.join("trust.toml"))?;
    let sealing = Sealing::load(&world.fixture.sealing_key(id))?;
    let keys = KeyFile::new(&data, sealing, Env::system().rng).load(&pins.cluster)?;
    Ok(keys.into_iter().next_back().ok_or("no attribute key")?.1)
}

/// The newest ciphertext of a policy's key, from a running machine's copy of the store.
fn ciphertext(world: &World, id: &str, policy: &str) -> Fallible<Ciphertext> {
    let edge = world.fixture.edge(id);
    let mut list = Command::new(BINARY);
    list.args(["kv", "list", &format!("policy/{policy}/"), "-o", "json", "--socket"]).arg(edge.dir.join("kv.sock"));
    let found: Value = serde_json::from_str(&run(&mut list, LIST_MAX)?)?;
    let keys = found["records"].as_array().into_iter().flatten().filter_map(|record| record["key"].as_str());
    for key in keys.collect::<Vec<_>>().into_iter().rev() {
        if !matches!(RecordKey::parse(key.as_bytes())?, RecordKey::PolicyCiphertext(..)) {
            continue;
        }
        let bytes = edge.record(key).ok_or("its store has no such ciphertext")?;
        // Ciphertexts of older generations are no longer valid.
        if let Some(record) = edge.verifier().read::<PolicyCiphertext>(key.as_bytes(), &bytes)?.into_content() {
            return Ok(Ciphertext::from_bytes(&record.ciphertext)?);
        }
    }
    Err("its store has no ciphertext of the policy".into())
}

/// Runs the attack at both data centers.
pub fn cannot_open(world: &World) -> Fallible<()> {
    say(format!("4  Could {ATTACKED} open the key in spite of the policy?"))?;
    let checked = world.fixture.customer(&["policy", "check", POLICY])?;
    let policy = checked["policy_id"].as_str().ok_or("the check names no policy id")?;
    let (key, ciphertext) = (stolen_key(world, ATTACKED)?, ciphertext(world, ATTACKED, policy)?);
    if ciphertext.could_be_decrypted_with(key.attributes()) {
        return Err(format!("{ATTACKED} satisfies the policy").into());
    }
    let (opened, tried) = attack(&key, &ciphertext)?;
    say(format!(
        "   {} with its own attribute key, the ciphertext from its own store, and no check before: {opened} of {tried} ways open it",
        mark(opened == 0)
    ))?;
    let (control, _) = attack(&stolen_key(world, CONTROL)?, &ciphertext)?;
    say(format!(
        "   {} the same attack with the key of {CONTROL}, which satisfies: {control} of {tried} ways open it\n",
        mark(control > 0)
    ))?;
    if opened == 0 && control > 0 { Ok(()) } else { Err("the attack did not end as expected".into()) }
}
