//! The command line for people: contexts, text output, and the output about nodes that do not answer.
//!
//! Invariant: everything in the JSON form of a command is also in its text form, so that no report can be empty without
//! notice. Each case lists the fields that are only for programs, and every command of `--help` has a case or a reason
//! to have none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cinnabar_runtime::timestamp::rfc3339;
use serde_json::Value;

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::edge::{EdgeFixture, LONG_TIMEOUTS, READY_MAX, ZONE};
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{BINARY, Failed, run};

/// Time limit of a command.
const COMMAND_MAX: Duration = Duration::from_secs(30);
/// A name in a command that is run for JSON, and its replacement when the command is run for text, because a change is
/// made twice.
const TWICE: [&str; 2] = ["alpha", "omega"];

/// A command, and rules for fields whose values its text does not repeat: a field and a word that the text shows for
/// it, or no word if the field is only for programs.
type Case = (&'static str, &'static [(&'static str, &'static str)]);

/// One sentence has both facts about the end of a key.
const GONE: (&str, &str) = ("is_gone", "unreadable");
const DUE: (&str, &str) = ("rotation_due_on", "due on");

const INDEX: (&str, &str) = ("index", "entry");
/// The text shows the times of the record-signing key only after the key was replaced.
const FIRST_RECORD_KEY: (&str, &str) = ("record_key", "");
const BACKUP: &[(&str, &str)] = &[
    ("index", "index"),
    ("records", "records"),
    ("record_bytes", "record bytes"),
    ("state_hash", "state hash"),
    ("chain_head", "chain head"),
    ("store_id", "store id"),
    ("node_id", "node id"),
];
const NODES: &[(&str, &str)] = &[
    ("data_center", ""),
    ("applied_index", "APPLIED"),
    ("behind_entries", "BEHIND"),
    ("behind_ms", " ms"),
    ("fed_by", "FED BY"),
    ("health", "HEALTH"),
    ("alarms", ""),
    ("proven_generation", ""),
    ("cluster", ""),
    ("store_id", ""),
    ("node_id", ""),
    ("term", ""),
    ("leader", ""),
    ("chain_head", ""),
    ("state_hash", ""),
    ("records", ""),
    ("first_log_index", ""),
    ("address", ""),
    ("current", ""),
    ("round_trip_us", ""),
    ("problem", ""),
];
/// Fields of a policy's preview.
const PREVIEW: &[(&str, &str)] = &[
    ("exposed", ""),
    GONE,
    DUE,
    INDEX,
    ("id", "stored as "),
    ("zone", ""),
    ("compiled", ""),
    ("policy_id", ""),
    ("verdict", ""),
    ("advised", ""),
    ("matches_new_data_centers", "new data centers"),
    ("any_one_data_center", "Survives"),
    ("any_one_country", "Survives"),
    ("unknown", ""),
    ("severity", ""),
    // A measured value, which differs the next time.
    ("extra_ms", " ms"),
    ("global", " ms"),
    ("warnings/regions", ""),
    ("created_ms", ""),
    ("modified_ms", ""),
    ("key_fingerprint", ""),
    ("issuer", ""),
    ("signature", ""),
    ("not_before", ""),
    // Shown only if they are not the defaults.
    ("http2", ""),
    ("min_tls_version", ""),
    ("version", ""),
];
/// Fields of a new request; the test of `cert add` covers those of the preview.
const REQUESTED: &[(&str, &str)] = &[
    ("index", ""),
    ("id", "Request  "),
    ("csr", "BEGIN CERTIFICATE REQUEST"),
    ("expires_ms", " until "),
    ("key_fingerprint", ""),
    ("policy_id", ""),
    ("survives", "Survives"),
    ("latency", " ms"),
    ("warnings", "Warning"),
];
/// Fields of a certificate that was brought back or deployed.
const CERTIFICATE: &[(&str, &str)] = &[
    ("exposed", ""),
    GONE,
    DUE,
    // Missing if nothing was changed.
    ("index", ""),
    ("id", ""),
    ("zone", ""),
    ("policy", ""),
    ("created_ms", ""),
    ("modified_ms", ""),
    ("key_fingerprint", ""),
    ("issuer", ""),
    ("signature", ""),
    ("not_before", ""),
    // Shown only if they are not the defaults.
    ("http2", ""),
    ("min_tls_version", ""),
    ("version", ""),
];
const TOKEN: &[(&str, &str)] =
    &[("id", ""), ("name", ""), ("machine", ""), ("made_by", ""), ("expires_on", ""), ("token", "")];

const CASES: &[Case] = &[
    ("abe setup --public-key alpha.pub --secret-key alpha.sys", &[]),
    ("abe keygen --attr region=EU --secret-key alpha.sys --out alpha.machine", &[]),
    ("abe encrypt --policy region:EU --public-key alpha.pub --in schema.toml --out alpha.ct", &[]),
    ("abe decrypt --key alpha.machine --in alpha.ct --out alpha.txt", &[]),
    ("abe inspect alpha.ct", &[]),
    ("abe audit --key alpha.machine alpha.ct", &[("opened", "opened")]),
    ("pki init --cluster alpha --out alpha-ca", &[]),
    ("pki issue --ca alpha-ca --role operator --name alpha --out alpha-ca/operator", &[]),
    ("pki renew alpha-ca/operator --issuer alpha-ca", &[("not_after", " UTC, in ")]),
    ("status", NODES),
    ("cluster status", NODES),
    ("cluster add-voter {address-alpha}", &[("voters", "voters"), ("node_id", "node id")]),
    ("cluster remove-voter alpha", &[("voters", "voters")]),
    ("cluster transfer-leader", &[("leader", "leader")]),
    ("cluster revoke edge/alpha", &[]),
    ("cluster revocations", &[]),
    ("kv put operator/alpha hello", &[("index", "index")]),
    ("kv cas operator/cas-alpha 0 hello", &[("index", "index")]),
    (
        "kv get operator/alpha",
        &[
            ("key", ""),
            ("value_hex", ""),
            ("index", ""),
            ("mod_index", ""),
            ("applied_index", ""),
            ("behind_ms", ""),
            ("stale", ""),
        ],
    ),
    ("kv list operator/ --values", &[("at_index", ""), ("position", ""), ("mod_index", "")]),
    ("kv del operator/alpha", &[("index", "index")]),
    ("kv backup --out alpha.backup", BACKUP),
    ("kv verify alpha.backup", BACKUP),
    ("kv restore alpha.backup --config {config-alpha}", BACKUP),
    ("policy check region:EU", PREVIEW),
    (
        "policy explain region:EU",
        &[
            ("holders", ""),
            ("survives", ""),
            ("latency", ""),
            ("warnings", ""),
            ("verdict", ""),
            ("advised", ""),
            ("silent", ""),
            ("equivalent_today", ""),
            ("matches_new_data_centers", ""),
        ],
    ),
    ("zone add alpha --domain alpha.example", &[]),
    ("zone set alpha --keys-max 7", &[]),
    ("zone show alpha", &[]),
    ("zone list", &[("limits", "")]),
    ("token create --zone alpha --name till", TOKEN),
    ("token list --zone alpha", &[("id", "ID")]),
    ("token revoke --zone shop {token-alpha}", &[("id", "deleted"), ("deleted", "deleted")]),
    ("client add alpha --certificate alpha.pem --zone shop --data-center cdg", &[("id", "id")]),
    ("client list", &[]),
    ("zone rm alpha", &[("deleted", "deleted")]),
    (
        "cert add shop --certificate alpha.pem --key-file alpha.key --policy region:EU --acknowledge few-holders",
        PREVIEW,
    ),
    ("cert replace shop {cert-alpha} --policy country:DE --key-file kept-alpha.key --acknowledge few-holders", PREVIEW),
    ("cert replace shop {cert-alpha} --served-by region:EU --acknowledge few-holders", PREVIEW),
    ("cert undo shop {cert-alpha}", CERTIFICATE),
    ("cert deploy shop --certificate alpha.pem --key-file alpha.key", CERTIFICATE),
    (
        "cert list shop",
        &[
            ("exposed", ""),
            ("zone", ""),
            ("key_fingerprint", ""),
            ("issuer", ""),
            ("signature", ""),
            ("not_before", ""),
            ("http2", ""),
            ("min_tls_version", ""),
            ("created_ms", ""),
            ("modified_ms", ""),
            ("version", ""),
        ],
    ),
    ("cert request shop --hosts alpha.shop.example --policy region:EU --acknowledge few-holders", REQUESTED),
    ("cert requests shop", &[("zone", ""), ("key_fingerprint", ""), ("csr", "")]),
    ("cert requests shop {request-omega}", &[("key_fingerprint", ""), ("csr", "BEGIN CERTIFICATE REQUEST")]),
    ("cert cancel shop {request-alpha}", &[INDEX, GONE, DUE, ("id", "deleted"), ("deleted", "deleted")]),
    ("cert show shop {cert-omega}", &[("active_on", "machine"), ("warnings/code", ""), GONE, DUE]),
    ("cert rm shop {cert-alpha}", &[INDEX, GONE, DUE, ("id", "deleted"), ("deleted", "deleted")]),
    (
        "cert former shop",
        &[
            ("fingerprint", ""),
            ("key_fingerprint", ""),
            ("removed_ms", ""),
            ("note", ""),
            ("readable_until", "rotation due"),
        ],
    ),
    ("secret put shop alpha --file schema.toml --policy region:EU --acknowledge few-holders", PREVIEW),
    ("secret show shop alpha", &[]),
    ("machine token nrt-1", TOKEN),
    (
        "machine list",
        &[
            ("reissue", ""),
            ("store_id", ""),
            ("applied_index", ""),
            ("generation", ""),
            ("schema", ""),
            ("at_ms", " ago"),
        ],
    ),
    (
        "machine revoke --where region:EU --reason test --dry-run",
        &[
            ("index", ""),
            ("policies/id", ""),
            ("versions", ""),
            ("policies/machines", ""),
            ("unrotated", "could still open"),
            ("rotation_under_way", ""),
            ("held_back", ""),
            ("fingerprint", ""),
            ("key_fingerprint", ""),
        ],
    ),
    ("secret rm shop alpha", &[INDEX, GONE, DUE, ("deleted", "deleted")]),
    ("dc list", &[]),
    ("dc drain ams --force --dry-run", &[("index", ""), ("policy", "")]),
    ("dc undrain ams", &[("index", "")]),
    // Each call makes another link.
    ("console", &[("url", "/console/#link="), ("expires_on", "expires")]),
    ("inventory reload", &[("taken", "reloaded")]),
    ("schema show", &[("kind", "")]),
    ("schema check schema.toml", &[("kind", ""), ("changes", "changes")]),
    (
        "rotate start --dry-run",
        &[
            ("state", ""),
            ("step", ""),
            ("started_on", ""),
            ("customer_keys", ""),
            ("due_on", ""),
            // The age of a report changes between the two runs.
            ("waits_for/reason", "report"),
            ("waits_for/advice", "rotate exclude"),
            ("proofs", "proofs"),
            FIRST_RECORD_KEY,
        ],
    ),
    ("rotate status", &[FIRST_RECORD_KEY, ("due_on", "due")]),
    ("rotate ca status", &[]),
    ("rotate report fra-1", &[("serial", ""), ("fingerprint", ""), ("key_fingerprint", "")]),
    (
        "restrict region:EU --acknowledge few-holders --dry-run",
        &[
            ("restriction/canonical", ""),
            ("since", ""),
            ("few_holders/policy", ""),
            ("extra_ms", " ms"),
            ("index", ""),
            ("changed", "would be in force"),
            ("finished", "only after a rotation"),
            ("no_serving", ""),
        ],
    ),
    ("restrict", &[("customer_keys_left", "customer key")]),
    (
        "explain shop.example --edge-socket fra/sign.sock",
        &[
            ("compiled", ""),
            ("here", "here"),
            ("healthy", ""),
            ("round_trip_us", " ms"),
            ("rank", ""),
            ("head_age_ms", "signed head"),
            ("checkpoint_age_ms", "checkpoint"),
            ("applied_index", "entry"),
        ],
    ),
    (
        "sign shop.example --scheme ecdsa_secp256r1_sha256 --in schema.toml --out alpha.signature --edge-socket fra/sign.sock",
        &[("elapsed_us", " ms"), ("signature", "signature")],
    ),
    ("context add alpha --url https://alpha.example --token-file token", &[]),
    ("context list", &[]),
];

/// Commands without a case, and the reasons.
const OTHERS: &[(&str, &str)] = &[
    ("voter", "a process"),
    ("replica", "a process"),
    ("dev", "a process"),
    ("edge", "a process"),
    ("sync", "a process; with `--once` it prints by the same lines as `cluster revoke`"),
    ("edge enrol", "needs a new machine; prints by the same lines as `cluster revoke`"),
    ("login", "needs a provider: `authority/login.rs`"),
    ("cluster init", "needs another store; prints by the same lines as `cluster add-voter`"),
    ("cluster replace", "prints what `cluster add-voter` does"),
    ("cluster restore", "needs voters without a store: `restore.rs`"),
    ("client rm", "prints by the same lines as `zone rm`"),
    ("kv watch", "does not end"),
    ("kv export", "JSON in both forms"),
    ("kv import", "needs a namespace: `tables.rs`"),
    ("kv publish", "needs a namespace: `tables.rs`"),
    ("kv history", "needs a namespace: `tables.rs`"),
    ("kv diff", "needs a namespace: `tables.rs`"),
    ("kv rollback", "needs a namespace: `tables.rs`"),
    ("namespace create", "needs a namespace: `tables.rs`"),
    ("namespace set", "needs a namespace: `tables.rs`"),
    ("namespace list", "needs a namespace: `tables.rs`"),
    ("namespace show", "needs a namespace: `tables.rs`"),
    ("namespace rm", "needs a namespace: `tables.rs`"),
    ("rollout status", "needs a rollout: `rollout.rs`"),
    ("rollout pause", "needs a rollout: `rollout.rs`"),
    ("rollout resume", "needs a rollout: `rollout.rs`"),
    ("rollout promote", "needs a rollout: `rollout.rs`"),
    ("rollout abort", "needs a rollout"),
    ("rollout forget", "needs a rollout"),
    ("doctor", "needs a host's files: `doctor.rs`"),
    ("secret get", "prints the secret alone"),
    ("rotate pause", "prints what `rotate status` does"),
    ("rotate resume", "prints what `rotate status` does"),
    ("rotate exclude", "prints what `rotate status` does"),
    ("rotate finish", "prints what `rotate status` does"),
    ("rotate cancel", "prints what `rotate status` does"),
    ("rotate record-key", "prints what `rotate status` does"),
    ("rotate ca start", "prints what `rotate ca status` does"),
    ("rotate ca issue", "prints what `rotate ca status` does"),
    ("rotate ca cancel", "prints what `rotate ca status` does"),
    ("rotate ca finish", "prints what `rotate ca status` does"),
    ("context use", "prints nothing"),
    ("context remove", "prints nothing"),
    ("completion", "a script"),
];

/// A user with contexts: the operator's is the current one.
struct User<'a> {
    fixture: &'a EdgeFixture,
    /// Values for words in the commands that are known only during the test.
    words: BTreeMap<String, String>,
}

impl User<'_> {
    fn command(&self, line: &str) -> Command {
        let directory = self.fixture.core.directory.path();
        let mut command = Command::new(BINARY);
        command.current_dir(directory).env("CINNABAR_HOME", directory.join("home"));
        // A walkthrough leaves this variable set; no context may use it.
        command.env("CINNABAR_CA", "/nowhere/ca.pem");
        let word = |word: &str| self.words.get(word).map_or(word, String::as_str).to_owned();
        command.args(line.split_whitespace().map(word));
        command
    }

    fn run(&self, line: &str) -> Result<String, Failed> {
        run(&mut self.command(line), COMMAND_MAX)
    }

    fn make_contexts(&self) {
        let (fixture, shown) = (&self.fixture.core, |path: &Path| path.display().to_string());
        let (us, authority) = (&fixture.operator, fixture.listen);
        let voters = ["voter1", "voter2", "voter3"].map(|name| fixture.cluster.node(name).advertise);
        let nodes = voters.into_iter().chain(self.fixture.edges.iter().map(|edge| edge.store));
        let nodes = nodes.map(|at| at.to_string()).collect::<Vec<_>>().join(",");
        let [ca, cert, key] = [&us.ca, &us.cert, &us.key].map(|path| shown(path));
        let files = format!("--ca {ca} --cert {cert} --key {key}");
        self.run(&format!("context add operator --server {nodes} --authority {authority} {files}")).unwrap();
        let customer = format!("--url https://{} --ca web.pem", fixture.customers);
        let added = self.run(&format!("context add shop {customer} --token-file token -o json")).unwrap();
        let added: Value = serde_json::from_str(&added).unwrap();
        assert_eq!(added["current"], "operator", "nobody asked to switch");
        let refused = self.run(&format!("context add mixed {customer} --cert {cert} --key {key}")).unwrap_err();
        assert!(refused.code == Some(2) && refused.stderr.contains("--cert: operators have"), "{refused}");
    }
}

/// All values of a report with their paths; positions in lists are left out.
fn leaves(value: &Value, path: &str, found: &mut Vec<(String, Value)>) {
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| leaves(value, &format!("{path}/{name}"), found));
        }
        Value::Array(entries) => entries.iter().for_each(|entry| leaves(entry, path, found)),
        Value::Null => {}
        _ => found.push((path.to_owned(), value.clone())),
    }
}

/// Does a text show a value? For times, the day is enough.
fn shows(text: &str, path: &str, value: &Value) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let day = |at_s: u64| text.contains(&rfc3339(at_s)[..10]);
    match (value.as_u64(), value) {
        (Some(at_s), _) if ["not_before", "not_after", "issued_before"].contains(&name) => day(at_s),
        (Some(at_ms), _) if name.ends_with("_ms") && at_ms > 1_000_000_000_000 => day(at_ms / 1000),
        // The first round trips may be reported between the two runs of a command.
        _ if name == "basis" => text.contains("estimated") || text.contains("measured"),
        (None, Value::String(word)) if name == "expires_on" => text.contains(&word[..10]),
        (None, Value::String(word)) => text.contains(&word.replace(TWICE[0], TWICE[1])),
        (None, Value::Bool(_)) => text.contains(if value == &Value::Bool(true) { "yes" } else { "no" }),
        _ => {
            let number = value.to_string();
            text.split([' ', ',', '\n', '/', ':']).any(|word| word == number)
        }
    }
}

/// Values that are missing in a command's text.
fn missing(user: &User<'_>, (line, rules): &Case) -> Vec<String> {
    let answered =
        user.run(&format!("{line} -o json")).and_then(|json| Ok((json, user.run(&line.replace(TWICE[0], TWICE[1]))?)));
    let (json, text) = match answered {
        Ok(answered) => answered,
        Err(failed) => return vec![format!("{line}: {failed}")],
    };
    let mut found = Vec::new();
    leaves(&serde_json::from_str(&json).unwrap(), "", &mut found);
    let is_shown = |(path, value): &(String, Value)| {
        let rule = rules.iter().find(|(field, _)| format!("{path}/").contains(&format!("/{field}/")));
        rule.map_or_else(|| shows(&text, path, value), |(_, word)| text.contains(word))
    };
    let output = |(path, value): &(String, Value)| format!("{line}: {path} {value} is not in\n{text}");
    let nothing = (found.is_empty() || text.trim().is_empty()).then(|| format!("{line}: says nothing: {json}{text}"));
    found.retain(|leaf| !is_shown(leaf));
    // The system is live: a value that a report had before the text, and no longer has after it, proves nothing.
    if !found.is_empty() && !line.contains(TWICE[0]) {
        let mut later = Vec::new();
        leaves(&serde_json::from_str(&user.run(&format!("{line} -o json")).unwrap()).unwrap(), "", &mut later);
        found.retain(|leaf| later.contains(leaf));
    }
    found.iter().map(output).chain(nothing).collect()
}

/// Every command in `--help`, except those that only group others.
fn commands(user: &User<'_>, path: &str, found: &mut BTreeSet<String>) {
    let help = user.run(&format!("{path} --help")).unwrap();
    let listed = help.split_once("\nCommands:\n").map(|(_, rest)| rest.split("\n\n").next().unwrap_or(rest));
    let names = listed.into_iter().flat_map(str::lines).filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names: Vec<&str> = names.filter(|name| !name.is_empty() && *name != "help").collect();
    if names.is_empty() || path == "edge" {
        found.insert(path.to_owned());
    }
    names.iter().for_each(|name| commands(user, format!("{path} {name}").trim(), found));
}

#[test]
fn text_output_has_the_same_facts_as_json() {
    let mut fixture = EdgeFixture::tested(Cluster::running(3, 93), &["fra", "ams", "cdg"], LONG_TIMEOUTS);
    let mut words = BTreeMap::new();
    let policy = "region: EU and (not country: FR)";
    fixture.upload("shop", &["shop.example"], false, policy);
    for name in TWICE {
        fixture.certificate(name, &[&format!("{name}.shop.example")], false);
        let id = fixture.upload(&format!("kept-{name}"), &[&format!("kept-{name}.shop.example")], false, "region: EU");
        words.insert(format!("{{cert-{name}}}"), id);
        let request = fixture.customer(&["cert", "request", ZONE, "--hosts", "made.shop.example"]).unwrap();
        words.insert(format!("{{request-{name}}}"), request["id"].as_str().unwrap().to_owned());
        let token = fixture.core.operate(&["token", "create", "--zone", ZONE]).unwrap();
        words.insert(format!("{{token-{name}}}"), token["id"].as_str().unwrap().to_owned());
        fixture.core.cluster.add_voter(name);
        words.insert(format!("{{address-{name}}}"), fixture.core.cluster.node(name).advertise.to_string());
        let restored = format!("restored-{name}");
        fixture.core.cluster.prepare(&restored, None);
        let config = fixture.core.cluster.node(&restored).data.with_file_name("node.toml");
        words.insert(format!("{{config-{name}}}"), config.display().to_string());
    }
    fixture.await_served("shop.example");
    let user = User { fixture: &fixture, words };
    user.make_contexts();
    let mut listed = BTreeSet::new();
    commands(&user, "", &mut listed);
    let has_case = |command: &&String| {
        let begins = |line: &str| format!("{line} ").starts_with(&format!("{command} "));
        CASES.iter().any(|(line, _)| begins(line)) || OTHERS.iter().any(|(other, _)| other == command)
    };
    let forgotten: Vec<&String> = listed.iter().filter(|command| !has_case(command)).collect();
    assert!(forgotten.is_empty() && listed.len() > 60, "without a case: {forgotten:?}");
    let missing: Vec<String> = CASES.iter().flat_map(|case| missing(&user, case)).collect();
    assert!(missing.is_empty(), "{}", missing.join("\n"));
    let unknown = fixture.edge("fra").ask(&["explain", "unknown.example"]).unwrap_err();
    assert!(unknown.stderr.contains("unknown.example: nothing is stored under this name"), "{unknown}");
    let few = user.run("secret put shop few --file schema.toml --policy country:DE").unwrap_err();
    assert!(few.stderr.contains("hint: widen the policy, or add --acknowledge few-holders"), "{few}");
    // The customer's own context works next to the operator's context and the environment.
    assert!(user.run("cert list shop --context shop").unwrap().contains("shop.example"));
    let words = user.words;
    silent_nodes(&mut fixture, words);
}

/// Nodes that do not answer are listed by name; a stopped data center is marked; an edge node that is not ready is
/// reported as such. The unit tests of these commands check their timeouts, in paused time.
fn silent_nodes(fixture: &mut EdgeFixture, words: BTreeMap<String, String>) {
    fixture.edge_mut("ams").kill_9();
    let explained = || {
        let text = fixture.edge("fra").ask(&["explain", "shop.example"]).unwrap();
        text.contains("ams: 1 machine, does not answer").then_some(())
    };
    eventually(READY_MAX, "ams is marked among the holders", explained);
    for name in ["voter2", "voter3"] {
        fixture.core.cluster.child(name).pause();
    }
    let user = User { fixture: &*fixture, words };
    let text = user.run("status --timeout 2").unwrap();
    for name in ["ams-1", "voter2", "voter3"] {
        let line = text.lines().find(|line| line.starts_with(&format!("{name} ")));
        assert!(line.is_some_and(|line| line.contains("silent")), "{name}: {text}");
    }
    // Each node that answers shows `ok`: the problem is one of the whole cluster.
    assert!(text.contains("2 of 3 voters do not answer"), "{text}");
    let words = user.words;
    for name in ["voter2", "voter3"] {
        fixture.core.cluster.child(name).resume();
    }
    fixture.join("iad", &[free_address()]);
    fixture.edge_mut("iad").launch_node();
    eventually(READY_MAX, "the socket is there", || fixture.edge("iad").socket().exists().then_some(()));
    let failed = fixture.edge("iad").ask(&["explain", "shop.example"]).unwrap_err();
    assert!(failed.code == Some(3) && failed.stderr.contains("not ready"), "{failed}");
    // If no voter answers, no member can report the names of the others.
    let voters = ["voter1", "voter2", "voter3"];
    for name in voters {
        fixture.core.cluster.child(name).pause();
    }
    let text = User { fixture: &*fixture, words }.run("status --timeout 2").unwrap();
    for name in voters {
        fixture.core.cluster.child(name).resume();
        assert!(text.lines().any(|line| line.starts_with(&format!("{name} "))), "{name}: {text}");
    }
}
