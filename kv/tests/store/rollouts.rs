//! Staged rollouts with real voters, replicas, an HTTP service and Prometheus. Reports of `m2` pass through `m1`.

use std::collections::BTreeSet;
use std::process::{Child, Command as Program, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use bytes::Bytes;
use cinnabar_kv::limits::PUBLISH_DEAD_MS;
use cinnabar_kv::rollout::report::{Report, Verdict};
use cinnabar_kv::rollout::{plan, prometheus, registry};
use cinnabar_kv::state::Outcome;
use cinnabar_kv_api::namespace::{Action, Edit, Machine, NamespaceCommand, Plan, Settings};
use cinnabar_kv_api::proto::rollouts_client::RolloutsClient;
use cinnabar_kv_api::proto::steer_request::Step;
use cinnabar_kv_api::proto::{ReportRequest, RolloutStatus, SignedReport, SteerRequest};
use cinnabar_kv_api::{Client, ClientError, Command, StoreId};
use cinnabar_runtime::{Role, Tls};
use parking_lot::Mutex;
use tempfile::TempDir;
use tonic::Code;

use crate::fixture::{Counted, Pki, Storage, TIMEOUT, TestNode, TestReplica, cluster, soon, until};

const KEY: &str = "service/shop/page";
const POLL: Duration = Duration::from_millis(20);

/// A store with the namespace `shop`, whose only record is `old`, and the service that plans check.
struct Network {
    pki: Pki,
    voters: Vec<TestNode>,
    operator: Client,
    check: String,
    /// The service's response, and the paths that were requested.
    status: Arc<AtomicU16>,
    asked: Arc<Mutex<BTreeSet<String>>>,
}

struct Edge {
    copy: TestReplica,
    served: TestNode,
    _dir: TempDir,
}

impl Edge {
    async fn serves(&self, value: &str) {
        let found = || self.copy.local.get(KEY.as_bytes()).ok().and_then(|read| read.record);
        until(value, || found().is_some_and(|record| record.value == value.as_bytes())).await;
    }
}

impl Network {
    async fn start(names: &[&str]) -> Self {
        let pki = Pki::new();
        let voters = cluster(&pki, names).await;
        let (status, asked) = (Arc::new(AtomicU16::new(200)), Arc::new(Mutex::new(BTreeSet::new())));
        let (answer, paths) = (status.clone(), asked.clone());
        let service = axum::Router::new().fallback(move |uri: Uri| {
            paths.lock().insert(uri.path().to_owned());
            std::future::ready(StatusCode::from_u16(answer.load(Ordering::Relaxed)).unwrap())
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = format!("http = 'http://{}/{{stage}}/{{node}}'", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, service).await });
        let operator = pki.client(Role::Operator, &voters[0].address);
        let network = Self { pki, voters, operator, check, status, asked };
        network.apply(Action::Create(Settings::new(&"shop".parse().unwrap()))).await;
        network.apply(Action::Write { conditions: Vec::new(), edits: edits("old") }).await;
        network
    }

    async fn leader(&self) -> &TestNode {
        let leader = || self.voters.iter().find(|it| it.node.core().unwrap().voter.as_ref().unwrap().leads());
        until("a leader", || leader().is_some()).await;
        leader().unwrap()
    }

    async fn apply(&self, action: Action) -> u64 {
        let (name, author) = ("shop".parse().unwrap(), "spiffe://prod/operator/alice".parse().unwrap());
        let command = NamespaceCommand { name, author, unix_ms: self.pki.env.clock.unix_ms(), session: None, action };
        let voter = self.leader().await.node.core().unwrap().voter.clone().unwrap();
        match voter.propose(Command::Namespace(command.into()).to_payload()).await.unwrap() {
            Outcome::Written { index } | Outcome::Done { index } => index,
            other => panic!("{other:?}"),
        }
    }

    /// Starts a replica in a region, and waits for its registration.
    async fn edge(&self, name: &str, region: &str, upstream: &TestNode) -> Edge {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = TestReplica::open(&self.pki, name, dir.path(), Storage::InMemory, &[&upstream.address], None);
        let served = copy.serve(&self.pki).await;
        served.node.learn_attributes([(format!("region_{region}"), "1".to_owned())].into()).unwrap();
        copy.run();
        self.registered(&format!("replica/{name}"), true).await;
        Edge { copy, served, _dir: dir }
    }

    async fn registered(&self, node: &str, expected: bool) {
        let key = format!("{}{node}", registry::PREFIX);
        let is_right = |voter: &TestNode| voter.local().get(key.as_bytes()).unwrap().record.is_some() == expected;
        until(&key, || self.voters.iter().all(is_right)).await;
    }

    /// Stage `one` is the region EU, stage `two` the other replicas.
    fn plan(&self, bake: &str) -> Plan {
        let one = format!("[[stage]]\nname = 'one'\nattributes.region = 'EU'\nbake = '{bake}'");
        let two = "[[stage]]\nname = 'two'\nattributes.role = ['replica']\nbake = '1ms'";
        plan::parse(&format!("[check]\n{}\nsilence = '20s'\n{one}\n{two}", self.check)).unwrap()
    }

    async fn roll_out(&self, plan: Plan) -> u64 {
        let publish = self.apply(Action::Begin { rollback_to: 0 }).await;
        self.apply(Action::Load { publish, edits: edits("new") }).await;
        let index = self.apply(Action::Commit { publish, plan: Some(plan), force: false }).await;
        until("the first stage", || self.voters.iter().all(|voter| voter.local().applied_index() >= index)).await;
        publish
    }

    async fn until(&self, id: u64, holds: impl Fn(&RolloutStatus) -> bool) -> RolloutStatus {
        let waiting = async {
            loop {
                let status = self.operator.rollout_status("shop", id).await.unwrap();
                if holds(&status) {
                    return status;
                }
                tokio::time::sleep(POLL).await;
            }
        };
        soon("the rollout's status", waiting).await
    }

    async fn end(&self, id: u64) -> RolloutStatus {
        self.until(id, |status| matches!(status.state.as_str(), "committed" | "aborted")).await
    }
}

fn edits(value: &'static str) -> Vec<Edit> {
    vec![Edit { key: Bytes::from_static(b"page"), value: Some(value.into()), expires_ms: 0 }]
}

fn steer(id: u64, step: Step, expected_index: u64) -> SteerRequest {
    SteerRequest { namespace: "shop".to_owned(), id, step: step.into(), expected_index, reason: String::new() }
}

fn code(error: ClientError) -> Code {
    let ClientError::Refused(status) = error else { panic!("{error}") };
    status.code()
}

#[tokio::test]
async fn a_healthy_rollout_passes_every_stage_and_is_committed() {
    let network = Network::start(&["v1"]).await;
    let m1 = network.edge("m1", "ME", &network.voters[0]).await;
    let m2 = network.edge("m2", "EU", &m1.served).await;
    let (voter, plan) = (&network.voters[0], network.plan("1ms"));
    registry::check_plan(&voter.node, voter.local(), &"shop".parse().unwrap(), &plan).await.unwrap();
    let id = network.roll_out(plan).await;
    assert_eq!(network.end(id).await.state, "committed");
    assert_eq!(*network.asked.lock(), BTreeSet::from(["/one/m2", "/two/m1"].map(str::to_owned)));
    assert_eq!(voter.local().get(KEY.as_bytes()).unwrap().record.unwrap().value, "new");
    m2.serves("new").await;
}

#[tokio::test]
async fn a_bad_table_reaches_only_the_first_stage_and_is_undone() {
    let counted = Counted::here();
    let network = Network::start(&["v1"]).await;
    let m1 = network.edge("m1", "ME", &network.voters[0]).await;
    let m2 = network.edge("m2", "EU", &m1.served).await;
    let id = network.roll_out(network.plan("1h")).await;
    m2.serves("new").await;
    assert_eq!(m1.copy.value(KEY).unwrap(), "old");
    let other = network.pki.client(Role::Service, &network.voters[0].address);
    assert_eq!(code(other.rollout_status("shop", id).await.unwrap_err()), Code::PermissionDenied);
    assert_eq!(code(other.steer_rollout(steer(id, Step::Commit, 0)).await.unwrap_err()), Code::PermissionDenied);
    // A redirect is not followed, and is no health.
    network.status.store(302, Ordering::Relaxed);
    let end = network.end(id).await;
    assert_eq!(end.reason, "stage one: 1 of 1 nodes failed: replica/m2: its check returned status 302");
    assert_eq!([end.stages[0].state.as_str(), end.stages[1].state.as_str()], ["undone", "pending"]);
    m2.serves("old").await;
    assert_eq!(*network.asked.lock(), BTreeSet::from(["/one/m2".to_owned()]));
    until("the metric", || counted.value("cinnabar_kv_rollouts_undone_total") == 1.0).await;
}

#[tokio::test]
async fn a_new_leader_and_a_restarted_node_continue_the_stage() {
    let network = Network::start(&["v1", "v2", "v3"]).await;
    let m1 = network.edge("m1", "ME", &network.voters[1]).await;
    let m2 = network.edge("m2", "EU", &m1.served).await;
    let id = network.roll_out(network.plan("1h")).await;
    let before = network.until(id, |status| status.stages[0].healthy == 1).await;
    drop(m2);
    let leader = network.leader().await.node.core().unwrap().voter.clone().unwrap();
    leader.transfer_leader(None, TIMEOUT).await.unwrap();
    let m2 = network.edge("m2", "EU", &m1.served).await;
    m2.serves("new").await;
    let after = network.until(id, |status| status.stages[0].healthy == 1).await;
    assert_eq!((after.state.as_str(), after.index), ("rolling-out", before.index));
    assert_eq!(m1.copy.value(KEY).unwrap(), "old");

    let promote = steer(id, Step::Promote, after.index);
    network.operator.steer_rollout(promote.clone()).await.unwrap();
    assert!(network.operator.steer_rollout(promote).await.is_err(), "a retry skipped a stage");
    assert_eq!(network.end(id).await.state, "committed");
}

/// Lets time pass in steps, between which the nodes work.
async fn skip(ms: u64) {
    const STEPS: u64 = 20;
    for _ in 0..STEPS {
        tokio::time::pause();
        tokio::time::advance(Duration::from_millis(ms / STEPS)).await;
        tokio::time::resume();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_publish_is_aborted_once_its_author_has_been_silent_for_a_minute() {
    let network = Network::start(&["v1"]).await;
    let local = network.voters[0].local();
    let is_open = || local.view().namespaces().of(KEY.as_bytes()).unwrap().status.open.is_some();
    let publish = network.apply(Action::Begin { rollback_to: 0 }).await;
    skip(PUBLISH_DEAD_MS * 2 / 3).await;
    network.apply(Action::Load { publish, edits: edits("new") }).await;
    skip(PUBLISH_DEAD_MS * 2 / 3).await;
    assert!(is_open(), "the minute begins again with each load");
    skip(PUBLISH_DEAD_MS * 2 / 3).await;
    until("the abort", || !is_open()).await;
    assert_eq!(network.end(publish).await.reason, "the voter that received it sent nothing for 60 s");
    assert_eq!(local.get(KEY.as_bytes()).unwrap().record.unwrap().value, "old");
}

/// A report that the edge node `ghost` is healthy, signed by anybody.
fn of_ghost(signer: &Tls, store_id: StoreId, unix_ms: u64, id: u64) -> SignedReport {
    let attributes = [("role", "edge"), ("region", "EU")].map(|(label, value)| (label.to_owned(), value.to_owned()));
    let machine = Machine { name: "ghost".to_owned(), attributes: attributes.into() };
    Report { store_id, unix_ms, machine, relay: None, kept: Default::default(), verdicts: vec![(id, Verdict::Healthy)] }
        .sign(signer)
        .unwrap()
        .signed
}

#[tokio::test]
async fn a_silent_node_undoes_the_rollout_and_nobody_can_speak_for_it() {
    let counted = Counted::here();
    let network = Network::start(&["v1"]).await;
    let (pki, voter) = (&network.pki, &network.voters[0]);
    let (ghost, store_id) = (pki.tls(Role::Edge, "ghost"), voter.store_id());
    let mut relay = RolloutsClient::new(pki.channel(Role::Replica, &voter.address));
    let early_ms = pki.env.clock.unix_ms();
    let first = of_ghost(&ghost, store_id, early_ms, 0);
    // The leader listens once it has registered itself.
    network.registered("voter/v1", true).await;
    relay.report(ReportRequest { reports: vec![first.clone()] }).await.unwrap();
    network.registered("edge/ghost", true).await;

    let id = network.roll_out(Plan { silence_ms: 1_000, ..network.plan("1ms") }).await;
    let signed_by = |signer: &Tls, store_id| of_ghost(signer, store_id, u64::MAX, id);
    let reports = vec![
        signed_by(&pki.tls(Role::Edge, "thief"), store_id),
        signed_by(&pki.tls(Role::Replica, "ghost"), store_id),
        signed_by(&Pki::new().tls(Role::Edge, "ghost"), store_id),
        signed_by(&ghost, StoreId::default()),
        SignedReport { body: signed_by(&ghost, store_id).body, ..first },
        // Genuine, but from before the end of the bake time.
        of_ghost(&ghost, store_id, early_ms, id),
    ];
    relay.report(ReportRequest { reports }).await.unwrap();
    assert_eq!(counted.value("cinnabar_kv_rollout_reports_refused_total"), 5.0);
    let reason = network.end(id).await.reason;
    assert_eq!(reason, "stage one: 1 of 1 nodes failed: edge/ghost: silent for 1s, no report");

    let known = registry::read(&voter.node, voter.local()).await.unwrap();
    let removed = |now_ms| registry::removals(&known, voter.tls.revocations(), now_ms).len();
    assert_eq!((removed(early_ms), removed(early_ms + 4 * 86_400_000)), (0, 2));
    network.operator.forget_node("edge/ghost").await.unwrap();
    network.registered("edge/ghost", false).await;
    voter.tls.revocations().revoke_machine("ghost", None);
    assert_eq!(removed(early_ms), 1);
}

struct Prometheus(Child);

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn only_a_sample_of_a_real_prometheus_is_health() {
    let dir = tempfile::tempdir().unwrap();
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut program = Program::new("prometheus");
    program.args(["--config.file=/dev/null", "--storage.tsdb.path=data", &format!("--web.listen-address={address}")]);
    let Ok(_running) = program.current_dir(dir.path()).stderr(Stdio::null()).spawn().map(Prometheus) else {
        let line = b"SKIPPED only_a_sample_of_a_real_prometheus_is_health: prometheus is not here\n";
        return std::io::Write::write_all(&mut std::io::stderr(), line).unwrap();
    };
    let network = Network::start(&["v1"]).await;
    let node = &network.voters[0].node;
    node.prometheus.set(address).unwrap();
    let verdict = async |query: &str| prometheus::query(node, query, "node").await.verdict("v1");
    let started = async {
        while verdict("vector(1)").await != Verdict::Healthy {
            tokio::time::sleep(POLL).await;
        }
    };
    soon("Prometheus", started).await;
    let of = |name: &str, value: u8| format!(r#"label_replace(vector({value}), "node", "{name}", "", "")"#);
    for query in ["absent_metric", "vector(0) / 0", "1", "up{", &of("v2", 1)] {
        assert!(matches!(verdict(query).await, Verdict::Unknown(_)), "{query}");
    }
    network.registered("voter/v1", true).await;
    for (value, end) in [(0, "aborted"), (1, "committed")] {
        let query = format!("{} or {}", of("v1", value), of("v2", 1 - value));
        let plan = plan::parse(&format!("check.prometheus = '{query}'\n[[stage]]\nbake = '1ms'")).unwrap();
        let id = network.roll_out(plan).await;
        assert_eq!(network.end(id).await.state, end);
    }
}
