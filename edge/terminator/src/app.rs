//! The process of `cinnabar-terminator`. Only this module knows all parts.
//!
//! Order at the start: configuration, ports, change of the user, runtime, edge node. Order at the end: the process
//! reports that it is not ready; it accepts only connections that the kernel has already completed; open connections
//! finish within a time limit. The next process may listen before this one has ended.

use std::net::SocketAddr;
use std::sync::Arc;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_runtime::env::listen_shared;
use cinnabar_runtime::health::{self, Health};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::shutdown::Drained;
use cinnabar_runtime::{Admin, Env, ProcessError, Shutdown, descriptors, memory, systemd, telemetry};
use tokio::net::TcpListener;

use crate::acceptor::TlsServer;
use crate::config::TerminatorConfig;
use crate::edge_node::{EdgeStatus, watch_edge_node};
use crate::metrics::Metrics;
use crate::tickets::TicketKeys;
use crate::user::become_user;
use crate::visitors::Visitors;

/// Runs a terminator until the shutdown, in its own runtime with this many threads. If started by root, it first
/// listens, then changes to the configured user, and only then starts more threads. Call it before any other thread is
/// started.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub fn run_process(mut conf: TerminatorConfig, version: &str, threads: usize) -> Result<(), ProcessError> {
    conf.check().map_err(config)?;
    let env = Env::system();
    let mut listeners = Vec::new();
    {
        // This runtime starts no thread and is dropped before the change of the user.
        let early = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let _inside = early.enter();
        for listener in listen(&conf)? {
            listeners.push(listener.into_std().map_err(failed)?);
        }
    }
    let user = conf.user.take();
    let changed = match &user {
        Some(user) => become_user(user).map_err(config)?,
        None => false,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .map_err(|error| failed(format!("cannot start: {error}")))?;
    runtime.block_on(async {
        let listeners: Result<Vec<TcpListener>, _> = listeners.into_iter().map(TcpListener::from_std).collect();
        serve(conf, env, listeners.map_err(failed)?, user.filter(|_| changed), version).await
    })
}

fn listen(conf: &TerminatorConfig) -> Result<Vec<TcpListener>, ProcessError> {
    let one =
        |address: &SocketAddr| listen_shared(*address).map_err(|error| config(format!("listen: {address}: {error}")));
    conf.listen.iter().map(one).collect()
}

/// Serves visitors until the shutdown. `user` is the user to which the process has changed from root.
async fn serve(
    conf: TerminatorConfig,
    env: Env,
    listeners: Vec<TcpListener>,
    user: Option<String>,
    version: &str,
) -> Result<(), ProcessError> {
    telemetry::init_log(conf.log.format, &conf.log.filter).map_err(config)?;
    // This is done after the change of the user: the limit on locked memory of the earlier user would apply only
    // until then.
    memory::protect().log();
    // Each visitor needs one connection here, and after the handshake a second one to the upstream.
    let limits = &conf.limits;
    descriptors::raise(limits.greetings + limits.handshakes + 2 * limits.connections);
    let asked = Shutdown::from_signals().map_err(failed)?;
    // Installed before anything is counted: earlier counts would be lost.
    let prometheus = telemetry::install_metrics(&asked).map_err(failed)?;
    let metrics = Metrics::new();
    let client = EdgeClient::new(&conf.edge_socket);
    let tickets = TicketKeys::new(env.clone(), limits.ticket_key_life.as_duration()).map_err(failed)?;
    tokio::spawn(tickets.clone().rotate());
    tokio::spawn(tickets.clone().follow(client.clone()));
    let tls = TlsServer::new(&conf, client.clone(), env.clone(), metrics.clone(), tickets);
    let edge = Arc::<EdgeStatus>::default();
    let visitors = Arc::new(Visitors::new(conf.clone(), env.clone(), tls, metrics, edge.clone()));
    let health = Health::new(asked.clone());
    let of_check = edge.clone();
    health.check_ready("edge", move || of_check.check());
    if let Some(address) = conf.admin_listen {
        let admin = Admin::bind(address, &*env.net).map_err(config)?;
        tokio::spawn(admin.serve(health::router(health.clone(), prometheus)));
    }
    // The ports are open already: visitors' connections wait there until they are accepted.
    systemd::serving(health);
    if user.is_some() {
        tracing::info!(user, "dropped root privileges");
    }

    let mut accepting = Vec::new();
    for listener in listeners {
        let listening = listener.local_addr().map_err(failed)?;
        tracing::info!(%listening, edge_socket = %conf.edge_socket.display(), version, "terminating TLS");
        accepting.push(tokio::spawn(visitors.clone().accept(listener, listening, asked.clone())));
    }
    let outcome = tokio::select! {
        () = asked.wait() => Ok(()),
        refused = watch_edge_node(&edge, client, conf.demo_responder) => Err(refused),
    };
    asked.trigger();
    for accepting in accepting {
        accepting.await.map_err(failed)?;
    }
    if let Drained::TimedOut { left } = visitors.shutdown().drain().await {
        tracing::warn!(left, "connections aborted at shutdown");
    }
    outcome
}
