//! Clients, watchers and an operator on their own host: the input lists their requests, and their answers are recorded.
//!
//! Flow: [`Clients::ask`] queues a request for one client, which sends it after the answer to the one before;
//! [`Clients::read_back`] reads every key from every copy, and [`Clients::answers`] returns what the invariants check.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cinnabar_harness::client::{Store, StoreRequest};
use cinnabar_harness::history::{Outcome, Recorder};
use cinnabar_harness::load::{LocalCopy, PREFIXES};
use cinnabar_harness::streams::Watch;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{AddVoterRequest, InitRequest, RemoveVoterRequest, TransferLeaderRequest};
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, Target, VOTER_ROLES};
use cinnabar_runtime::{Env, Role, Tls};
use tokio::sync::{mpsc, watch};

use super::input::{Config, Question};
use super::invariants::Answers;
use super::network::HostId;
use super::system::{System, address};
use super::trace::Trace;

/// Timeout of a client that outlasts faults.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest wait of a hasty client: an election takes longer, so its writes stay without an answer.
const HASTY: Duration = Duration::from_millis(700);
/// Longest wait of a client of one voter: a voter that is cut off must not answer from its old state.
const PINNED: Duration = Duration::from_millis(1_500);
/// Longest wait for an answer from one copy.
const COPY: Duration = Duration::from_millis(500);
/// Longest wait for an operator's command.
const COMMAND: Duration = Duration::from_secs(15);
/// Longest life of a watcher.
const WATCHER: Duration = Duration::from_secs(3_600);
/// Pause before the last client's next attempt.
const AGAIN: Duration = Duration::from_secs(1);
/// Number of the client that reads everything back; higher than all others.
const READER: u32 = 1_000;

/// State that all clients share.
struct Shared {
    tape: Recorder,
    trace: Trace,
    value_bytes: usize,
    answered: AtomicU64,
    copies: Vec<(Store, LocalCopy)>,
}

/// One client's request.
struct ClientRequest {
    key: usize,
    question: Question,
}

/// A command of the operator.
#[derive(Debug, Clone)]
pub enum Command {
    Init(Vec<String>),
    AddVoter(HostId),
    RemoveVoter(String),
    Transfer,
}

/// The processes on the clients' host.
pub struct Clients {
    shared: Arc<Shared>,
    queues: Vec<mpsc::UnboundedSender<ClientRequest>>,
    until: watch::Sender<u64>,
    watches: Arc<Mutex<Vec<Watch>>>,
    watchers: usize,
    host: HostId,
    /// Reads and writes with the longest timeout.
    pub long_wait: Store,
    operator: Arc<Tls>,
    env: Env,
    /// Commands that have no answer yet.
    commands: Arc<AtomicU64>,
    /// Voters that have left the cluster, according to the operator's answers.
    removed: Arc<Mutex<BTreeSet<String>>>,
}

fn store(env: &Env, tls: &Arc<Tls>, addresses: Vec<String>, deadline: Duration) -> anyhow::Result<Store> {
    let target = Target::Tcp { addresses, tls: tls.clone(), roles: COPY_ROLES };
    Ok(Store::from(Client::new(ClientConfig { target, env: env.clone(), deadline })?))
}

fn key(number: usize) -> String {
    format!("{}k{number}", PREFIXES[number % PREFIXES.len()])
}

/// Repeats a request until the cluster answers. If it never does, the run does not end in time, which is a failure.
async fn insist(tape: &Recorder, store: &Store, key: &str, ask: impl Fn(u32) -> StoreRequest) {
    for turn in 0.. {
        let outcome = store.recorded(tape, READER, key, &ask(turn)).await;
        if !matches!(outcome, Outcome::Failed | Outcome::Unknown) {
            return;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

impl Shared {
    async fn ask(&self, client: u32, store: &Store, asked: &ClientRequest, seen: &mut HashMap<String, u64>, turn: u64) {
        let key = key(asked.key);
        let before = Some(seen.get(&key).copied().unwrap_or(0));
        let value = || Some(format!("{client}-{turn}-{:.>length$}", "", length = self.value_bytes).into_bytes());
        let ask = match asked.question {
            Question::Put => StoreRequest::Write { expected: None, value: value() },
            Question::Swap => StoreRequest::Write { expected: before, value: value() },
            Question::Delete => StoreRequest::Write { expected: None, value: None },
            Question::DeleteSeen => StoreRequest::Write { expected: before, value: None },
            Question::Get => StoreRequest::Get,
            Question::GetFrom(_) => StoreRequest::GetLocal { copy: 0 },
        };
        let outcome = if let Question::GetFrom(host) = asked.question {
            let (store, copy) = &self.copies[host];
            store.recorded_local(&self.tape, client, &key, copy).await
        } else {
            store.recorded(&self.tape, client, &key, &ask).await
        };
        self.trace.note(format_args!("client {client}: {:?} {key} -> {outcome:?}", asked.question));
        if !matches!(outcome, Outcome::Unknown | Outcome::Failed) {
            self.answered.fetch_add(1, Ordering::Relaxed);
        }
        let stands_at = match outcome {
            Outcome::Written { .. } if matches!(ask, StoreRequest::Write { value: None, .. }) => 0,
            Outcome::Written { index } | Outcome::Refused { actual: index, .. } => index,
            Outcome::Read { record, .. } => record.map_or(0, |record| record.mod_index),
            Outcome::Failed | Outcome::Unknown => return,
        };
        seen.insert(key, stands_at);
    }
}

impl Clients {
    /// Starts the clients' host.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn start(system: &mut System, config: &Config, trace: &Trace) -> anyhow::Result<Self> {
        let host = config.nodes() + config.liars;
        system.hosts.start(host, std::future::pending());
        let env = system.hosts.env(host).clone();
        let tls = system.certificates.tls(Role::Authority, "client", env.clock.clone())?;
        let operator = system.certificates.tls(Role::Operator, "operator", env.clock.clone())?;
        let voters: Vec<String> = (0..config.all_voters()).map(address).collect();
        let copies =
            system.nodes().map(|node| Ok((store(&env, &tls, vec![address(node)], COPY)?, system.copy(node).clone())));
        system.hosts.on(host, || {
            let shared = Arc::new(Shared {
                tape: Recorder::new(),
                trace: trace.clone(),
                value_bytes: config.value_bytes,
                answered: AtomicU64::new(0),
                copies: copies.collect::<anyhow::Result<_>>()?,
            });
            let mut clients = Self {
                shared,
                queues: Vec::new(),
                until: watch::Sender::new(u64::MAX),
                watches: Arc::default(),
                watchers: 0,
                host,
                long_wait: store(&env, &tls, voters.clone(), LONG_TIMEOUT)?,
                operator,
                env: env.clone(),
                commands: Arc::default(),
                removed: Arc::default(),
            };
            for number in 0..config.clients {
                let mut voters = voters.clone();
                voters.rotate_left(number % config.voters);
                let store = match number % 4 {
                    1 => store(&env, &tls, voters, HASTY),
                    2 => store(&env, &tls, vec![voters.swap_remove(0)], PINNED),
                    _ => store(&env, &tls, voters, LONG_TIMEOUT),
                };
                clients.employ(u32::try_from(number)?, store?);
            }
            for (number, node) in system.nodes().enumerate() {
                // Replaces an upstream that leaves the cluster.
                let from = [vec![address(node)], voters.clone()].concat();
                clients.watch(store(&env, &tls, from, LONG_TIMEOUT)?, PREFIXES[number % 2], system.name(node));
            }
            // The clients must not touch the authority's records, or the registry of nodes.
            let prefix = if config.edges == 0 && !config.namespaces { "" } else { PREFIXES[0] };
            clients.watch(clients.long_wait.clone(), prefix, "any voter");
            Ok(clients)
        })
    }

    fn employ(&mut self, number: u32, store: Store) {
        let (queue, mut questions) = mpsc::unbounded_channel::<ClientRequest>();
        self.queues.push(queue);
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let (mut seen, mut turn) = (HashMap::new(), 0);
            while let Some(asked) = questions.recv().await {
                turn += 1;
                shared.ask(number, &store, &asked, &mut seen, turn).await;
            }
        });
    }

    fn watch(&mut self, store: Store, prefix: &str, of: &str) {
        let name = format!("of {prefix:?} at {of}");
        let mut watch = Watch { name, prefix: prefix.to_owned(), items: Vec::new() };
        let (until, watches) = (self.until.subscribe(), self.watches.clone());
        self.watchers += 1;
        tokio::spawn(async move {
            store.watch(&mut watch, &until, WATCHER).await;
            watches.lock().unwrap_or_else(PoisonError::into_inner).push(watch);
        });
    }

    /// Queues a request for a client.
    pub fn ask(&self, client: usize, key: usize, question: Question) {
        // If the client panicked, the panic is reported elsewhere.
        let _ = self.queues[client].send(ClientRequest { key, question });
    }

    /// Questions with a known outcome so far.
    pub fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::Relaxed)
    }

    /// Commands that have no answer yet.
    pub fn commands(&self) -> u64 {
        self.commands.load(Ordering::Relaxed)
    }

    /// Has the operator been told that this voter has left, without asking it to join since?
    pub fn is_removed(&self, name: &str) -> bool {
        self.removed.lock().unwrap_or_else(PoisonError::into_inner).contains(name)
    }

    /// Sends an operator's command to this voter.
    pub fn command(&self, system: &System, to: HostId, command: Command) {
        let connect = || self.operator.channel(&address(to), VOTER_ROLES, None, self.env.net.clone());
        // A channel belongs to the runtime in which it is created.
        let channel = system.hosts.on(self.host, connect);
        let (trace, commands, removed) = (self.shared.trace.clone(), self.commands.clone(), self.removed.clone());
        commands.fetch_add(1, Ordering::Relaxed);
        if let Command::AddVoter(host) = &command {
            removed.lock().unwrap_or_else(PoisonError::into_inner).remove(system.name(*host));
        }
        let mut cluster = ClusterClient::new(channel);
        let said = command.clone();
        let running = async move {
            match said {
                Command::Init(addresses) => cluster.init(InitRequest { addresses }).await.map(drop),
                Command::AddVoter(host) => {
                    cluster.add_voter(AddVoterRequest { address: address(host) }).await.map(drop)
                }
                Command::RemoveVoter(name) => {
                    cluster.remove_voter(RemoveVoterRequest { name, node_id: 0 }).await.map(drop)
                }
                Command::Transfer => cluster.transfer_leader(TransferLeaderRequest::default()).await.map(drop),
            }
        };
        system.hosts.on(self.host, || {
            tokio::spawn(async move {
                let answer = tokio::time::timeout(COMMAND, running).await;
                let answer = answer.map_or("no answer".to_owned(), |answer| match answer {
                    Ok(()) => "done".to_owned(),
                    Err(status) => status.message().to_owned(),
                });
                trace.note(format_args!("operator: {command:?} -> {answer}"));
                if let Command::RemoveVoter(name) = command
                    && answer == "done"
                {
                    removed.lock().unwrap_or_else(PoisonError::into_inner).insert(name);
                }
                commands.fetch_sub(1, Ordering::Relaxed);
            });
        });
    }

    /// Accepts no more requests, writes once more, reads every key from every copy in `read`, and ends the watches at
    /// `until`.
    pub fn read_back(&mut self, system: &System, read: Vec<HostId>, until: u64) {
        self.queues.clear();
        self.until.send_replace(until);
        let (shared, long_wait) = (self.shared.clone(), self.long_wait.clone());
        let commands = self.commands.clone();
        commands.fetch_add(1, Ordering::Relaxed);
        system.hosts.on(self.host, || {
            tokio::spawn(async move {
                let last = |turn: u32| StoreRequest::Write {
                    expected: None,
                    value: Some(format!("last-{turn}").into_bytes()),
                };
                insist(&shared.tape, &long_wait, &key(READER as usize), last).await;
                for key in shared.tape.finish().keys {
                    insist(&shared.tape, &long_wait, &key, |_| StoreRequest::Get).await;
                    for host in &read {
                        let (store, copy) = &shared.copies[*host];
                        store.recorded_local(&shared.tape, READER, &key, copy).await;
                    }
                }
                commands.fetch_sub(1, Ordering::Relaxed);
            });
        });
    }

    /// All recorded answers; none while a client still waits.
    pub fn answers(&self) -> Option<Answers> {
        let watches = self.watches.lock().unwrap_or_else(PoisonError::into_inner);
        let done = self.commands() == 0 && watches.len() == self.watchers;
        let until = *self.until.borrow();
        done.then(|| Answers { history: self.shared.tape.finish(), watches: watches.clone(), until })
    }
}
