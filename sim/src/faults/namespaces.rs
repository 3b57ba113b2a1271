//! The users of two namespaces, on the clients' host. Their requests follow from the seed, not from listed steps.
//!
//! Flow: [`Namespaces::start`] starts an operator who creates both; a service that publishes tables, some with a plan;
//! a service that renews records with a time to live; and watchers that resume all the time, also at other nodes.
//! [`Namespaces::look`] returns what the nodes serve and what the watchers have.

pub mod seen;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_harness::random::Random;
use cinnabar_kv::namespaces::{Access, At, PageRequest, View};
use cinnabar_kv_api::proto::{PublishRequest, ScanRequest, SetNamespaceRequest, TableRecord, op};
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, ClientError, Key, Op, Position, Target, Update};
use cinnabar_runtime::{Clock, Role, Tls};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use self::seen::{NodeRecords, Records, Seen, table};
use super::cached::{self, Forged};
use super::health::{self, FAILING, HEALTHY, SILENT};
use super::input::{ACTIVE_MS, Action, BLOBS, Input, TABLES};
use super::invariants::NodeView;
use super::network::HostId;
use super::system::{System, address};
use super::trace::Trace;

/// Name of the second namespace and of its service. Nothing expires during a rollout, so it cannot be [`TABLES`].
const LEASES: &str = "leases";
/// Time to live of a lease. Most are renewed before it ends.
const TTL_MS: u64 = 3_000;
/// Number of keys with a lease.
const LEASE_KEYS: usize = 4;
/// Longest duration of a call.
const CALL: Duration = Duration::from_secs(5);
/// Pause between two requests of a task.
const PAUSE: Duration = Duration::from_millis(500);

type Watched = Arc<Mutex<Vec<(u64, Records)>>>;

/// The users of the namespaces, and the memory of the looks at them.
pub struct Namespaces {
    /// The clients' host, whose clock is right.
    host: HostId,
    skew_ms: u64,
    watched: Watched,
    forged: Forged,
    /// Life and applied entry of each node at the last look.
    looked: BTreeMap<HostId, (u32, u64)>,
    /// The most advanced state so far.
    newest: NodeRecords,
}

fn prefix(namespace: &str) -> String {
    format!("service/{namespace}/")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn relative(key: &[u8]) -> String {
    text(key).rsplit('/').next().unwrap_or_default().to_owned()
}

async fn create(operator: Client, names: &'static [&'static str]) {
    for &name in names {
        loop {
            let request = SetNamespaceRequest { name: name.to_owned(), settings: Some(Default::default()) };
            match timeout(CALL, operator.create_namespace(request)).await {
                Ok(Ok(_)) => break,
                Ok(Err(ClientError::Refused(status))) if status.code() == Code::AlreadyExists => break,
                _ => {}
            }
            sleep(PAUSE).await;
        }
    }
}

/// A plan of one or two stages with one node each, of which one has this health and the other is healthy.
fn plan(nodes: &[String], worst: &str, random: &mut Random) -> String {
    let mut plan = format!("[check]\nhttp = 'http://{}/{{stage}}'\nsilence = '5s'\n", health::ADDRESS);
    let stages = nodes.len().min(1 + random.below(2));
    let (first, worst_stage) = (random.below(nodes.len()), random.below(stages));
    for stage in 0..stages {
        let state = if stage == worst_stage { worst } else { HEALTHY };
        let node = &nodes[(first + stage) % nodes.len()];
        plan += &format!("[[stage]]\nname = '{state}-{stage}'\nattributes = {{ node = '{node}' }}\nbake = '1s'\n");
    }
    plan
}

/// Publishes tables whose labels begin with the worst health in their plans.
async fn publish(service: Client, nodes: Vec<String>, mut random: Random, trace: Trace) {
    let (end, mut number) = (Instant::now() + Duration::from_millis(ACTIVE_MS), 0_u32);
    while Instant::now() < end {
        number += 1;
        let worst = *random.pick(&[None, None, None, None, Some(HEALTHY), Some(HEALTHY), Some(FAILING), Some(SILENT)]);
        let label = format!("{}-{number}", worst.unwrap_or("direct"));
        let records = table(&label).into_iter();
        let request = PublishRequest {
            namespace: TABLES.to_owned(),
            plan: worst.map(|worst| plan(&nodes, worst, &mut random)).unwrap_or_default(),
            records: records.map(|(key, value)| TableRecord { key: key.into(), value: value.into() }).collect(),
            end: true,
            ..PublishRequest::default()
        };
        let said = match timeout(2 * CALL, service.publish(move || futures::stream::iter([request]))).await {
            Ok(Ok(publication)) => publication.state,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        trace.note(format_args!("publish {label} -> {said}"));
        sleep(2 * PAUSE).await;
    }
}

/// Puts records whose values are the times before which they must not expire.
async fn renew(service: Client, clock: Arc<dyn Clock>, mut random: Random, trace: Trace) {
    let end = Instant::now() + Duration::from_millis(ACTIVE_MS);
    while Instant::now() < end {
        let key = format!("{}l{}", prefix(LEASES), random.below(LEASE_KEYS));
        let value = Bytes::from((clock.unix_ms() + TTL_MS).to_string());
        let put = Op::Put { key: Key::new(key.clone()).expect("it is short"), value };
        let outcome = service.write_with_ttl(Vec::new(), vec![put], TTL_MS).await.map_err(|error| error.to_string());
        trace.note(format_args!("renew {key} -> {outcome:?}"));
        sleep(PAUSE).await;
    }
}

/// Lists the table and follows it, again after each `Resync`.
async fn watch(reader: Client, mut random: Random, watched: Watched) {
    loop {
        sleep(PAUSE).await;
        let request = ScanRequest { prefix: prefix(TABLES).into(), ..ScanRequest::default() };
        let Some(page) = reader.scan(request).await.ok().filter(|page| page.next_token.is_empty()) else {
            reader.leave_current();
            continue;
        };
        let records: Records = page.records.iter().map(|record| (relative(&record.key), text(&record.value))).collect();
        follow(&reader, Position::of_scan(&page), records, &mut random, &watched).await;
    }
}

/// Applies changes until a node cannot continue. It often disconnects for a while.
async fn follow(reader: &Client, mut at: Position, mut records: Records, random: &mut Random, watched: &Watched) {
    let mut subscription = reader.subscribe(prefix(TABLES), Some(at.clone()));
    loop {
        watched.lock().unwrap_or_else(PoisonError::into_inner).push((at.index, records.clone()));
        match subscription.next().await {
            Ok(Update::Changes { position, events }) => {
                at = position;
                for event in events {
                    if event.kind() == op::Kind::Put {
                        records.insert(relative(&event.key), text(&event.value));
                    } else {
                        records.remove(&relative(&event.key));
                    }
                }
            }
            Ok(Update::Progress { position, .. }) => at = position,
            Ok(Update::Interrupted(_)) => {}
            Ok(Update::Resync(_)) | Err(_) => return,
        }
        if random.chance(300) {
            subscription = reader.subscribe(prefix(TABLES), Some(at.clone()));
            if random.chance(500) {
                reader.leave_current();
            }
            sleep(3 * PAUSE).await;
        }
    }
}

fn read(view: &View, namespace: &str, at: At) -> Option<Records> {
    let request = PageRequest {
        prefix: prefix(namespace).into(),
        after: Bytes::new(),
        at,
        keys_only: false,
        records_max: 1_000,
        bytes_max: 1 << 20,
    };
    let page = view.page(&Access::All, &request, || unreachable!("the prefix is that of a namespace")).ok()?;
    Some(page.records.iter().map(|(key, record)| (relative(key), text(&record.value))).collect())
}

fn records_of(name: &str, view: &View) -> Option<NodeRecords> {
    let (index, namespaces, tables) = (view.state.applied_index(), view.namespaces(), prefix(TABLES));
    let open = namespaces.of(tables.as_bytes()).and_then(|space| space.status.open.clone());
    let begun = open.and_then(|open| open.rollout).map(|rollout| {
        let stages = rollout.plan.stages.into_iter().take(rollout.begun.len());
        stages.flat_map(|stage| stage.attributes.into_values().flatten()).collect::<Vec<String>>()
    });
    let leases = read(view, LEASES, At::Tip)?.into_iter();
    Some(NodeRecords {
        name: name.to_owned(),
        index,
        served: read(view, TABLES, At::Tip)?,
        committed: read(view, TABLES, At::Committed(index))?,
        begun,
        leases: leases.map(|(key, value)| (key, value.parse::<u64>().unwrap_or(u64::MAX))).collect(),
    })
}

/// Greatest difference between two clocks in a history.
fn skew_ms(input: &Input) -> u64 {
    let (mut least, mut most) = (0_i64, 0_i64);
    for step in &input.steps {
        if let Action::Clock { by_ms, .. } = step.action {
            (least, most) = (least.min(by_ms), most.max(by_ms));
        }
    }
    most.abs_diff(least)
}

impl Namespaces {
    /// Starts the users.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn start(system: &System, input: &Input) -> anyhow::Result<Self> {
        let (config, host) = (&input.config, input.config.clients_host());
        let env = system.hosts.env(host);
        let operator = system.certificates.tls(Role::Operator, "namespaces", env.clock.clone())?;
        let tables = system.certificates.tls(Role::Service, TABLES, env.clock.clone())?;
        let leases = system.certificates.tls(Role::Service, LEASES, env.clock.clone())?;
        let client = |tls: &Arc<Tls>, hosts: &[HostId]| {
            let addresses = hosts.iter().copied().map(address).collect();
            let target = Target::Tcp { addresses, tls: tls.clone(), roles: COPY_ROLES };
            Client::new(ClientConfig { target, env: env.clone(), deadline: CALL })
        };
        let voters: Vec<HostId> = (0..config.all_voters()).collect();
        // Without the spare voters, which may never have a copy.
        let mut nodes: Vec<HostId> = (0..config.voters).chain(config.all_voters()..config.nodes()).collect();
        let names: Vec<String> = nodes.iter().map(|node| system.name(*node).to_owned()).collect();
        let mut seeds = Random::from_seed(input.seed ^ 0x6e61_6d65);
        let mut random = || Random::from_seed(seeds.bits());
        let (watched, forged) = (Watched::default(), Forged::default());
        let blobs =
            config.cache.then(|| system.certificates.tls(Role::Service, BLOBS, env.clock.clone())).transpose()?;
        system.hosts.on(host, || -> anyhow::Result<()> {
            tokio::spawn(create(client(&operator, &voters)?, &[TABLES, LEASES]));
            tokio::spawn(publish(client(&tables, &voters)?, names, random(), system.trace.clone()));
            tokio::spawn(renew(client(&leases, &voters)?, env.clock.clone(), random(), system.trace.clone()));
            for _ in 0..2 {
                tokio::spawn(watch(client(&tables, &nodes)?, random(), watched.clone()));
                nodes.reverse();
            }
            if let (Some(blobs), Some(cache)) = (&blobs, config.cache_host()) {
                tokio::spawn(create(client(&operator, &voters)?, &[BLOBS]));
                tokio::spawn(cached::rewrite(client(blobs, &voters)?, random()));
                tokio::spawn(cached::read(client(blobs, &[cache])?, random(), forged.clone()));
            }
            Ok(())
        })?;
        Ok(Self {
            host,
            skew_ms: skew_ms(input),
            watched,
            forged,
            looked: BTreeMap::new(),
            newest: NodeRecords::default(),
        })
    }

    /// The news of these nodes and of the watchers.
    pub fn look(&mut self, system: &System, seen: &[NodeView]) -> Seen {
        let mut nodes = Vec::new();
        for node in seen.iter().filter(|node| node.is_serving) {
            let now = (node.life, node.point.applied.index);
            if self.looked.insert(node.host, now) != Some(now) {
                nodes.extend(system.hosts.on(node.host, || {
                    let running = system.node(node.host)?;
                    let view = running.core()?.local.view();
                    records_of(&node.name, &view)
                }));
            }
        }
        for node in &nodes {
            if node.index > self.newest.index {
                self.newest.clone_from(node);
            }
        }
        let unix_ms = system.hosts.on(self.host, || system.hosts.env(self.host).clock.unix_ms());
        let watched = std::mem::take(&mut *self.watched.lock().unwrap_or_else(PoisonError::into_inner));
        let forged = std::mem::take(&mut *self.forged.lock().unwrap_or_else(PoisonError::into_inner));
        Seen { unix_ms, skew_ms: self.skew_ms, nodes, watched, forged }
    }

    /// What has not ended by itself yet; none if nothing is left.
    pub fn unfinished(&self) -> Option<&'static str> {
        let lease = (!self.newest.leases.is_empty()).then_some("a record has not expired");
        lease.or(self.newest.begun.is_some().then_some("a rollout has not ended"))
    }
}
