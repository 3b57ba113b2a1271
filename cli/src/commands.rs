//! The command tree, and the output of commands: text for people or JSON for programs, and one exit code for each kind
//! of error.

mod abe;
mod authority;
mod backup;
mod connect;
mod context;
mod dev;
mod doctor;
mod edge;
mod error;
mod files;
mod kv;
mod namespace;
mod people;
mod pki;
mod report;
mod restore;
mod rollout;
mod sign;
mod status;
mod store;
mod sync;

use cinnabar_runtime::memory;
use clap::{Parser, Subcommand};

use authority::{cert, client, console, inventory, login, policy, profiles, restrict, rotate, zone};
use error::CliError;
use report::Format;

/// Version and commit of this binary.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("CINNABAR_COMMIT"), ")");

/// Carries customers' encrypted TLS keys to every machine, so that only the machines a policy allows can use them.
#[derive(Parser)]
#[command(version = VERSION, propagate_version = true)]
pub struct Cli {
    /// Format of results and errors.
    #[arg(short = 'o', long, global = true, value_enum, default_value = "text")]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

/// Values of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// Lines and tables for people.
    #[value(alias = "table")]
    Text,
    /// One JSON object for programs.
    Json,
    /// Rows for a spreadsheet: `rotate report` only.
    Csv,
}

/// A subcommand with the options that name its server: the authority, or a node of the store.
#[derive(clap::Args)]
#[group(skip)]
struct Remote<C: Subcommand, A: clap::Args = authority::AuthorityArgs> {
    #[command(flatten)]
    at: A,
    #[command(subcommand)]
    command: C,
}

#[derive(Subcommand)]
enum Command {
    /// Attribute-based encryption on files: keys, ciphertexts, audit.
    #[command(subcommand)]
    Abe(abe::Command),
    /// Run a voter: a member of the Raft core.
    Voter(store::Process),
    /// Run a replica: a full copy outside Raft that others can follow.
    Replica(store::Process),
    /// Run a store in one process on this machine, for trying it.
    Dev(dev::Dev),
    /// Run an edge node: a full copy, the keys that this machine may open, signatures for this machine and its peers.
    Edge(edge::Edge),
    /// Show which machines may hold a name's keys, which do, and why this machine does not.
    Explain(edge::Explain),
    /// Request one signature from this machine's edge node, as a terminator does.
    Sign(sign::Sign),
    /// Keep a file for each certificate of this machine's edge node, for HAProxy and other servers that use OpenSSL.
    Sync(sync::Options),
    /// Create a cluster and change its members.
    Cluster(Remote<store::Cluster, connect::Connect>),
    /// Show nodes: role, health, upstream, and how far behind they are.
    Status {
        #[command(flatten)]
        connect: connect::Connect,
        /// Show instead whether each kind of key is usable from every machine: the results of the canaries.
        #[arg(long)]
        profiles: bool,
        /// The authority that has these results, if the context does not name it.
        #[arg(long, value_name = "HOST:PORT", requires = "profiles")]
        authority: Option<String>,
    },
    /// Check this host: clock, ports, addresses, owners and modes, certificates and disks. Prints the fixes.
    Doctor(doctor::Doctor),
    /// Read and write records.
    Kv(Remote<kv::Command, connect::Connect>),
    /// Create, change, show and remove namespaces: quotas, writers, readers and guards.
    Namespace(Remote<namespace::Command, connect::Connect>),
    /// Follow and steer the staged rollout of a namespace.
    Rollout(Remote<rollout::Command, connect::Connect>),
    /// Create a cluster's certificate authority and certificates.
    #[command(subcommand)]
    Pki(pki::Command),
    /// Check and explain policies.
    Policy(Remote<policy::Policy>),
    /// Store, replace and delete certificates with their keys.
    Cert(Remote<cert::Cert>),
    /// Store, replace and delete other secrets.
    Secret(Remote<cert::Secret>),
    /// Manage zones: customers' domains and limits.
    Zone(Remote<zone::Zone>),
    /// Create, list and revoke tokens of customers and operators.
    Token(Remote<zone::Token>),
    /// Add, list and remove clients of the Keyless listener.
    Client(Remote<client::Client>),
    /// Create enrolment tokens for machines, list machines, and revoke them.
    Machine(Remote<inventory::Machine>),
    /// Drain data centers, and end a drain.
    Dc(Remote<inventory::DataCenter>),
    /// Show and check the attribute schema.
    Schema(Remote<inventory::Schema>),
    /// Replace keys without downtime: as a routine, or after the loss of a machine or of the system secret key.
    Rotate(Remote<rotate::Rotate>),
    /// Add a condition to all customers' policies for a limited time.
    Restrict {
        #[command(flatten)]
        at: authority::AuthorityArgs,
        #[command(flatten)]
        command: restrict::Restrict,
    },
    /// Print a link that signs you in to the web console, or serve the console on this machine.
    Console {
        #[command(flatten)]
        at: authority::AuthorityArgs,
        #[command(flatten)]
        command: console::Console,
    },
    /// Reload the authority's inventory and schema.
    Inventory(Remote<inventory::Inventory>),
    /// Sign in at an OpenID provider, and save a short-lived certificate as the current context.
    Login(login::Login),
    /// Save a system's addresses and credentials under a name, so that commands need no options.
    #[command(subcommand)]
    Context(context::Context),
}

/// Runs a command line.
pub fn run(cli: Cli, format: Format) -> Result<(), CliError> {
    let is_csv = cli.output == Output::Csv;
    if is_csv && !matches!(cli.command, Command::Rotate(Remote { command: rotate::Rotate::Report { .. }, .. })) {
        return Err(CliError::Usage("-o csv: only `cinnabar rotate report` has rows for a spreadsheet".to_owned()));
    }
    // Before a command reads its first secret. Voters and replicas open none.
    if !matches!(cli.command, Command::Voter(_) | Command::Replica(_) | Command::Dev(_)) {
        // An edge node does it again, to log the result.
        let _ = memory::protect();
    }
    match cli.command {
        Command::Abe(command) => abe::run(command, format),
        Command::Voter(process) => store::voter(&process),
        Command::Replica(process) => store::replica(&process),
        Command::Dev(dev) => dev::run(&dev, format),
        Command::Edge(edge) => edge::run(edge, format),
        Command::Explain(command) => edge::explain(&command, format),
        Command::Cluster(Remote { at, command }) => {
            at.filled(command.names_voters()).and_then(|connect| store::cluster(command, &connect, format))
        }
        Command::Status { connect, profiles, authority } => connect.filled(false).and_then(|connect| match profiles {
            true => profiles::status(connect.authority(authority), connect.timeout(), format),
            false => status::status(&connect, format),
        }),
        Command::Kv(Remote { at, command }) => at.filled(false).and_then(|connect| kv::run(command, &connect, format)),
        Command::Namespace(Remote { at, command }) => {
            at.filled(false).and_then(|at| namespace::run(command, &at, format))
        }
        Command::Rollout(Remote { at, command }) => at.filled(false).and_then(|at| rollout::run(command, &at, format)),
        Command::Doctor(command) => doctor::run(&command, format),
        Command::Pki(command) => pki::run(command, format),
        Command::Policy(Remote { at, command }) => policy::run(command, &at, format),
        Command::Cert(Remote { at, command }) => cert::run(command, &at, format),
        Command::Secret(Remote { at, command }) => cert::run_secret(command, &at, format),
        Command::Zone(Remote { at, command }) => zone::run(command, &at, format),
        Command::Token(Remote { at, command }) => zone::run_token(command, &at, format),
        Command::Client(Remote { at, command }) => client::run(command, &at, format),
        Command::Machine(Remote { at, command }) => inventory::run_machine(command, &at, format),
        Command::Dc(Remote { at, command }) => inventory::run_data_center(command, &at, format),
        Command::Schema(Remote { at, command }) => inventory::run_schema(command, &at, format),
        Command::Inventory(Remote { at, command }) => inventory::run_inventory(command, &at, format),
        Command::Rotate(Remote { at, command }) => rotate::run(command, &at, format, is_csv),
        Command::Restrict { at, command } => restrict::run(command, &at, format),
        Command::Console { at, command } => console::run(command, at, format),
        Command::Login(command) => login::run(&command, format),
        Command::Context(command) => context::run(command, format),
        Command::Sign(command) => sign::sign(&command, format),
        Command::Sync(options) => sync::run(options, format),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn no_two_options_of_a_command_conflict() {
        Cli::command().debug_assert();
    }
}
