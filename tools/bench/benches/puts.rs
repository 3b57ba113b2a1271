//! Speed of the writes of a running cluster, measured by its own clients: `make bench-puts`.
//!
//! The comparison with other systems, which starts its own processes, is `make bench-kv`.

use std::path::PathBuf;
use std::time::Duration;

use cinnabar_harness::{Fallible, closed_loop as load};
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, Key, Op, Target, WriteOutcome};
use cinnabar_runtime::{Env, Tls, TlsFiles};
use clap::Parser;
use serde_json::json;

/// Time before the measured one: connections, caches.
const WARM_UP: Duration = Duration::from_secs(1);
/// Timeout of one put.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Puts values in a closed loop. They stay in the cluster, under the prefix.
#[derive(Parser)]
struct Puts {
    /// Voters; more than one are tried in turn.
    #[arg(long, env = "CINNABAR_SERVER", value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    server: Vec<String>,
    /// Certificate of the cluster's CA.
    #[arg(long, env = "CINNABAR_CA", value_name = "FILE")]
    ca: PathBuf,
    /// An operator's certificate.
    #[arg(long, env = "CINNABAR_CERT", value_name = "FILE")]
    cert: PathBuf,
    /// Its private key.
    #[arg(long, env = "CINNABAR_KEY", value_name = "FILE")]
    key: PathBuf,
    /// Puts in flight at once.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    clients: u64,
    /// Connections that they share.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    connections: u64,
    /// Size of a value in bytes.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(0..=65_000))]
    value_bytes: u64,
    /// Number of keys; each put chooses one at random.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Prefix of the keys.
    #[arg(long, default_value = "operator/bench/")]
    prefix: String,
    /// Duration in seconds, after one second of warm-up.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Argument that cargo passes to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Fallible<()> {
    let puts = Puts::parse();
    let tls = Tls::load_client(&TlsFiles { ca: puts.ca, cert: puts.cert, key: puts.key }, Env::system().clock)?;
    let client = |_| {
        let target = Target::Tcp { addresses: puts.server.clone(), tls: tls.clone(), roles: COPY_ROLES };
        Client::new(ClientConfig { target, env: Env::system(), deadline: TIMEOUT })
    };
    let clients = (0..puts.connections).map(client).collect::<Result<Vec<Client>, _>>()?;
    let asked = clients[0].status().await?;
    let value = load::value(usize::try_from(puts.value_bytes).unwrap_or(usize::MAX));
    let (prefix, keys) = (puts.prefix.clone(), puts.keys);
    let put = move |client: usize, done| {
        let (name, value) = (load::random_key(&prefix, keys, client, done), value.clone());
        let connection = clients[client % clients.len()].clone();
        async move {
            let key = Key::new(name.into_bytes()).map_err(|error| error.to_string())?;
            match connection.write(Vec::new(), vec![Op::Put { key, value }]).await {
                Ok(WriteOutcome::Written { .. }) => Ok(()),
                Ok(WriteOutcome::Unmet { .. }) => Err("an unconditional put was not applied".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        }
    };
    let put = std::sync::Arc::new(put);
    let loops = usize::try_from(puts.clients).unwrap_or(usize::MAX);
    let (warm, measured) = (put.clone(), put);
    load::closed_loop(loops, WARM_UP, move |client, done| warm(client, done)).await;
    // Other keys than while it warmed up.
    let measured = move |client, done: u64| measured(client, done + (1 << 32));
    let load = load::closed_loop(loops, Duration::from_secs(puts.seconds), measured).await;
    if load.operations() == 0 {
        return Err(load.problem.unwrap_or_else(|| "no put was answered".to_owned()).into());
    }
    let mut report = json!({
        "node": asked.node,
        "role": asked.role,
        "clients": puts.clients,
        "connections": puts.connections,
        "value_bytes": puts.value_bytes,
    });
    let figures = load.report();
    for (name, value) in figures.as_object().into_iter().flatten() {
        report[name] = value.clone();
    }
    if let Some(problem) = load.problem {
        report["first_error"] = problem.into();
    }
    println!("{report:#}");
    Ok(())
}
