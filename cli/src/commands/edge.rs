//! Commands of the edge node and of its machine's services: `edge`, `edge enrol`, `explain`, `secret get`.

mod init;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use cinnabar_edge::app;
use cinnabar_edge::config::EdgeConfig;
use cinnabar_edge::identity::Sealing;
use cinnabar_edge::identity::enrol::Enrolment;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto;
use cinnabar_runtime::Env;
use clap::Subcommand;
use serde_json::{Value, json};
use tonic::Status;

use self::init::NewMachine;
use super::VERSION;
use super::authority;
use super::connect::block_on;
use super::error::{CliError, failed};
use super::files::{Destination, Secrecy, read_token};
use super::people;
use super::report::{Format, behind_ms, print, print_text};
use super::store::Process;

/// Default path of the socket on which an edge node serves its machine.
pub const SOCKET: &str = "/run/cinnabar/edge.sock";
/// Longest wait for an answer of the edge node: all of them come from memory, or open one policy.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// `cinnabar edge`
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Edge {
    #[command(flatten)]
    process: Option<Process>,
    #[command(subcommand)]
    command: Option<Command>,
}

/// `cinnabar edge ...`
#[derive(Subcommand)]
enum Command {
    /// Enrol this machine with an operator's token: creates its keys here and writes them to the configured paths.
    Enrol(Enrol),
}

/// `cinnabar edge enrol`
#[derive(clap::Args)]
struct Enrol {
    /// Configuration file of the edge node (TOML). With --init, the command creates it; the default is then
    /// /etc/cinnabar/edge.toml.
    #[arg(long, value_name = "FILE", env = "CINNABAR_CONFIG", required_unless_present = "init")]
    config: Option<PathBuf>,
    /// Set one key; it overrides the file and the environment. With --init, the key is written into the file;
    /// `terminator.KEY` is a key of the terminator's file. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// File with the token that `cinnabar machine token` printed.
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// The authority's HTTPS address, such as `https://keys.example`.
    #[arg(long, value_name = "URL")]
    authority: String,
    /// CA certificates that verify the authority's HTTPS certificate, instead of the system's.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Create the configuration of the edge node, and next to it that of the terminator (`terminate.toml`), from the
    /// authority's answer; also create the directories that they name.
    #[arg(long, conflicts_with = "again")]
    init: bool,
    /// Replace the files of an earlier enrolment of this machine, because its certificate cannot be renewed, or
    /// its key was copied. The edge node may run meanwhile. Its attribute keys stay valid: revoke a stolen machine.
    #[arg(long)]
    again: bool,
}

/// Connection to the edge node of this machine.
#[derive(clap::Args, Debug, Clone)]
pub struct Local {
    /// Unix socket of the edge node.
    #[arg(long = "edge-socket", value_name = "PATH", default_value = SOCKET)]
    socket: PathBuf,
}

impl Local {
    /// A client of the edge node.
    pub fn client(&self) -> EdgeClient {
        EdgeClient::new(&self.socket)
    }

    /// Waits for an answer, at most [`ANSWER_MAX`]: a starting node accepts connections before it can answer.
    pub async fn answer<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, CliError> {
        let silent = |_| {
            CliError::Unreachable(format!(
                "the edge node at {} does not answer: it is not ready; `curl http://ADMIN/readyz?verbose` shows why \
                 (ADMIN: replica.admin_listen in its configuration)",
                self.socket.display()
            ))
        };
        tokio::time::timeout(ANSWER_MAX, call).await.map_err(silent)?.map_err(|status| self.failed(&status))
    }

    /// The error for a request without an answer. A status that the node sent has no source.
    fn failed(&self, status: &Status) -> CliError {
        match status.source() {
            Some(_) => CliError::Unreachable(format!(
                "no edge node answers at {}: {}; --edge-socket names its socket",
                self.socket.display(),
                status.message()
            )),
            None => CliError::status(status),
        }
    }
}

/// `cinnabar explain`
#[derive(clap::Args)]
pub struct Explain {
    /// The hostname, as TLS clients send it.
    hostname: String,
    #[command(flatten)]
    local: Local,
}

/// Runs `edge`.
pub fn run(edge: Edge, format: Format) -> Result<(), CliError> {
    match (edge.command, edge.process) {
        (Some(Command::Enrol(command)), _) => enrol(command, format),
        (None, Some(process)) => {
            let conf: EdgeConfig = process.load()?;
            block_on(async { app::run(Env::system(), conf, VERSION).await.map_err(CliError::from) })
        }
        (None, None) => Err(CliError::Usage("--config FILE is missing".to_owned())),
    }
}

fn enrol(command: Enrol, format: Format) -> Result<(), CliError> {
    let token = read_token(&command.token_file)?;
    let token = token.as_str();
    let mut new = match command.init {
        true => Some(NewMachine::begin(command.config.clone(), &command.set, token, &command.authority)?),
        false => None,
    };
    let conf: EdgeConfig = match &mut new {
        Some(new) => new.write(None)?,
        None => Process { config: command.config.unwrap_or_default(), set: command.set }.load()?,
    };
    conf.check().map_err(cinnabar_runtime::process::config)?;
    let enrolment = Enrolment::begin(token, &conf, command.again).map_err(failed)?;
    let env = Env::system();
    let sealing = match &conf.machine.sealing_key {
        Some(path) => Sealing::load_or_make(path, &*env.rng).map_err(failed)?,
        None => Sealing::Plain,
    };
    let answer = authority::enrol(command.authority, command.ca, &enrolment.request(), format)?;
    let conf = match &mut new {
        Some(new) => new.write(Some(&answer))?,
        None => conf,
    };
    let pins = enrolment.finish(&answer, &conf, &sealing, &env).map_err(failed)?;
    let mut report = json!({
        "machine": pins.machine.to_string(), "cluster": pins.cluster.to_string(),
        "certificate": conf.replica.tls.cert.display().to_string(), "pins": conf.trust().display().to_string(),
    });
    if let Some(new) = new {
        for (name, path) in ["config", "terminator"].into_iter().zip(new.keep()) {
            report[name] = path.display().to_string().into();
        }
    }
    print(format, &with_warning(report, command.again), None)
}

/// Adds what a repeated enrolment does not end to its report.
fn with_warning(mut report: Value, again: bool) -> Value {
    if again {
        let machine = report["machine"].as_str().unwrap_or("ID");
        let warning = format!(
            "the earlier attribute keys still open customers' keys, also new ones; if somebody else may have them: \
             cinnabar machine revoke {machine} --reason TEXT --rotate"
        );
        report["warning"] = warning.into();
    }
    report
}

/// Runs `explain`.
pub fn explain(command: &Explain, format: Format) -> Result<(), CliError> {
    let request = proto::ExplainRequest { hostname: command.hostname.clone() };
    let answer = block_on(async {
        let mut agent = command.local.client().agent();
        Ok(command.local.answer(agent.explain(request)).await?.into_inner())
    })?;
    match format {
        Format::Json => print(format, &explained(&answer), None)?,
        Format::Text => print_text(&explained_text(&command.hostname, &answer))?,
    }
    if answer.certificates.is_empty() {
        return Err(CliError::Conflict(format!("{}: {}", command.hostname, answer.problem)));
    }
    Ok(())
}

fn explained(answer: &proto::ExplainResponse) -> Value {
    let holder = |holder: &proto::ExplainedHolder| {
        json!({
            "data_center": holder.data_center, "machines": holder.machines, "healthy": holder.healthy,
            "round_trip_us": holder.round_trip_us, "rank": holder.rank,
        })
    };
    let certificate = |cert: &proto::ExplainedCertificate| {
        json!({
            "zone": cert.zone, "id": cert.id, "version": cert.version, "key_type": cert.key_type,
            "policy": cert.policy, "compiled": cert.compiled, "here": cert.here, "why": cert.why,
            "holders": Vec::from_iter(cert.holders.iter().map(holder)),
        })
    };
    let certificates = Vec::from_iter(answer.certificates.iter().map(certificate));
    json!({
        "certificates": certificates, "problem": answer.problem, "head_age_ms": behind_ms(answer.head_age_ms),
        "checkpoint_age_ms": behind_ms(answer.checkpoint_age_ms), "applied_index": answer.applied_index,
    })
}

fn explained_text(hostname: &str, answer: &proto::ExplainResponse) -> String {
    let mut out = format!("{}\n", people::plain(hostname));
    for cert in &answer.certificates {
        let policy = if cert.policy.is_empty() { "everywhere".to_owned() } else { people::plain(&cert.policy) };
        out += &format!("\n{}  {}/{} version {}\n", cert.key_type, cert.zone, cert.id, cert.version);
        out += &format!("  policy   {policy}\n");
        let here = if cert.here { "yes".to_owned() } else { format!("no: {}", cert.why) };
        out += &format!("  here     {here}\n");
        for (n, holder) in cert.holders.iter().enumerate() {
            let title = if n == 0 { "holders" } else { "" };
            out += &format!("  {title:<8} {}\n", shown_holder(holder));
        }
        if cert.holders.is_empty() {
            out += "  holders  none\n";
        }
    }
    // Without certificates, the problem is reported as the command's error.
    if !answer.problem.is_empty() && !answer.certificates.is_empty() {
        out += &format!("  {}\n", answer.problem);
    }
    let age = |ms: u64| if ms == u64::MAX { "none".to_owned() } else { format!("{} old", people::duration(ms * 1000)) };
    let (head, checkpoint) = (age(answer.head_age_ms), age(answer.checkpoint_age_ms));
    out + &format!("\nentry {}, signed head: {head}, checkpoint: {checkpoint}\n", answer.applied_index)
}

/// A line about a data center that holds the key. One without a rank has no machine other than this one.
fn shown_holder(holder: &proto::ExplainedHolder) -> String {
    let machines = people::count(holder.machines.into(), "machine");
    let state = match (holder.rank, holder.healthy, holder.round_trip_us) {
        (0, ..) => "this one".to_owned(),
        (_, 0, _) => "does not answer".to_owned(),
        (_, _, 0) => "distance not measured".to_owned(),
        (_, _, us) => people::duration(us.into()),
    };
    format!("{}: {machines}, {state}", holder.data_center)
}

/// Runs `secret get`.
pub fn secret(zone: String, name: String, local: &Local, to: &Destination) -> Result<(), CliError> {
    let secret = block_on(async {
        let mut agent = local.client().agent();
        let request = proto::SecretRequest { zone, name };
        Ok(local.answer(agent.secret(request)).await?.into_inner().secret)
    })?;
    to.write(&secret, Secrecy::Secret, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_missing_edge_node_names_the_socket() {
        let local = Local { socket: "/nowhere/edge.sock".into() };
        let error = explain(&Explain { hostname: "a.example".to_owned(), local }, Format::Text).unwrap_err();
        assert!(matches!(error, CliError::Unreachable(_)), "{error}");
        let text = error.to_string();
        assert!(text.contains("/nowhere/edge.sock") && text.contains("--edge-socket"), "{text}");
    }

    #[test]
    fn only_a_repeated_enrolment_warns_of_the_earlier_attribute_keys() {
        let warning = |again| with_warning(json!({ "machine": "fra-1" }), again)["warning"].clone();
        assert!(warning(true).as_str().unwrap().contains("machine revoke fra-1") && warning(false).is_null());
    }

    #[test]
    fn a_dead_data_center_is_marked_among_the_holders() {
        let holder = |rank, healthy, round_trip_us| {
            let (data_center, machines) = ("ams".to_owned(), 1);
            shown_holder(&proto::ExplainedHolder { data_center, machines, healthy, round_trip_us, rank })
        };
        assert_eq!(holder(1, 1, 6_500), "ams: 1 machine, 6.5 ms");
        assert_eq!(holder(2, 0, 6_500), "ams: 1 machine, does not answer");
        assert_eq!(holder(0, 0, 0), "ams: 1 machine, this one");
    }

    #[tokio::test]
    async fn a_node_that_takes_connections_and_does_not_answer_costs_seconds() {
        tokio::time::pause();
        let local = Local { socket: "/run/edge.sock".into() };
        let answer = local.answer(std::future::pending::<Result<(), Status>>());
        let answer = tokio::time::timeout(2 * ANSWER_MAX, answer).await.expect("the command waits without a bound");
        let error = answer.unwrap_err();
        assert!(matches!(&error, CliError::Unreachable(text) if text.contains("readyz?verbose")), "{error}");
    }
}
