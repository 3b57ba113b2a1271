//! `cinnabar rotate ca`: replaces the cluster's CA while everything runs.

use std::sync::Arc;

use cinnabar_authority_api::http::{CaChangeView, CaEnd, CaRequest, CaView, Share};
use cinnabar_authority_api::trust::{CaFollower, TRUST_FILE};
use cinnabar_runtime::pki::is_issued_by;
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use clap::Subcommand;
use hyper::Method;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::rest::{AuthorityArgs, Call};
use super::time;
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Path of the change of CA in the authority's HTTP interface.
const CA: &str = "/v1/ca";
/// Most processes in the text output; JSON has all.
const SHOWN_MAX: usize = 10;

/// `cinnabar rotate ca ...`
#[derive(Subcommand)]
pub enum Ca {
    /// Create a new CA. It issues certificates once every process trusts it. The old one is trusted until `finish`.
    Start {
        /// All processes renew their certificates at once, not within a day. May be given later, too.
        #[arg(long)]
        hurry: bool,
        /// The old CA's key may be compromised: only edge machines' certificates are renewed. First seal it to another
        /// passphrase: `cinnabar-issuer recipients --key ca`.
        #[arg(long)]
        stolen: bool,
    },
    /// Show which processes trust the new CA and have its certificates.
    Status {
        /// Follow it until `finish` is the next step.
        #[arg(long)]
        watch: bool,
    },
    /// Let the new CA issue now, even if some processes do not trust it: these refuse peers that have a certificate of
    /// it.
    Issue,
    /// End the old CA. Refused while a process still needs it; the rejection names it.
    Finish {
        /// End it in any case: processes that need it are cut off until they have a new certificate. Not before the new
        /// CA issues.
        #[arg(long)]
        force: bool,
    },
    /// Discard the new CA, before it issues.
    Cancel,
}

/// Runs it.
pub fn run(command: Ca, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let call = match command {
        Ca::Status { watch: true } => return watch(at, format),
        Ca::Status { watch: false } => Call::get(CA),
        Ca::Start { hurry, stolen } => Call::post(format!("{CA}:start"), &CaRequest { hurried: hurry, stolen }),
        Ca::Issue => end(Some("trust")),
        Ca::Cancel => Call { method: Method::POST, ..Call::get(format!("{CA}:cancel")) },
        Ca::Finish { force } => {
            if !at.curl {
                check_own(at)?;
            }
            end(force.then_some("issue"))
        }
    };
    at.show(&call, format, text)
}

/// The call that ends the present step. `forced` names a step that ends without waiting for any process.
fn end(forced: Option<&str>) -> Call<'static> {
    Call::post(format!("{CA}:finish"), &CaEnd { force: forced.map(str::to_owned) })
}

/// Prevents operators from locking themselves out: their own certificate may be of the old CA.
fn check_own(at: &AuthorityArgs) -> Result<(), CliError> {
    let Some(answer) = at.call::<CaView>(&Call::get(CA))? else { return Ok(()) };
    let (_, files) = at.address_and_files()?;
    let Some(change) = answer.body.change else { return Ok(()) };
    let Ok(next) = CertificateDer::from_pem_slice(change.certificate.as_bytes()) else { return Ok(()) };
    let tls = Tls::load_client(&files, Env::system().clock).map_err(CliError::tls)?;
    if change.step != "issue" || is_issued_by(&tls.certificate(), &next) {
        return Ok(());
    }
    let file = files.cert.display();
    let mend = match change.stolen {
        true => "replace it first with `cinnabar-issuer issue`",
        false => "run `cinnabar pki renew` first",
    };
    Err(CliError::Conflict(format!(
        "your own certificate, {file}, is from the old CA: {mend}. Other operators must, too"
    )))
}

/// Puts a new CA of the cluster into an operator's trust file, if the authority's records name one.
pub async fn follow(address: &str, files: &TlsFiles) -> Result<(), CliError> {
    let env = Env::system();
    let tls = Tls::load_client(files, env.clock.clone()).map_err(CliError::tls)?;
    let known = files.cert.with_extension(TRUST_FILE);
    let follower = Arc::new(CaFollower::new(tls.clone(), known).map_err(CliError::Failed)?);
    let channel = tls.channel(address, &[Role::Authority], None, env.net.clone());
    follower.ask(channel).await.map(drop).map_err(CliError::Failed)
}

// === Status ===

fn text(answer: &CaView) -> String {
    let mut out = format!("CA that issues: SHA-256 {}\n", answer.sha256);
    let Some(change) = &answer.change else { return out };
    let (Share { done, of }, waits) = (change.processes, &change.waits_for);
    let (started, issues) = (time(Some(&change.started_on)), time(change.issues_since.as_deref()));
    out += &match change.step.as_str() {
        "ended" => format!("the one before it ended {}\n", time(change.ended_on.as_deref())),
        "cancelled" => format!("a replacement was cancelled {}\n", time(change.ended_on.as_deref())),
        "trust" => format!("a new CA was made {started}: {done} of {of} processes trust it\n"),
        _ => format!("it has issued since {issues}: {done} of {of} processes have its certificates\n"),
    };
    if !waits.is_empty() {
        out += if change.step == "ended" { "not safe yet\n" } else { "waits for\n" };
    }
    for wait in waits.iter().take(SHOWN_MAX) {
        let process = wait.process.as_ref().map(|process| format!("{process}: ")).unwrap_or_default();
        out += &format!("  {process}{}\n", people::plain(&wait.reason));
    }
    if waits.len() > SHOWN_MAX {
        out += &format!("  and {} more; -o json lists all\n", waits.len() - SHOWN_MAX);
    }
    if is_ready(change) {
        out += "everything is ready: `cinnabar rotate ca finish` ends the old CA\n";
    }
    out
}

/// Is `finish` the next step?
fn is_ready(change: &CaChangeView) -> bool {
    change.step == "issue" && change.waits_for.is_empty()
}

fn watch(at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let is_running = |change: &CaChangeView| matches!(change.step.as_str(), "trust" | "issue");
    super::watch_resource(at, CA, format, false, |view: &CaView, _| {
        (text(view), view.change.as_ref().is_none_or(|change| is_ready(change) || !is_running(change)))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::authority::tests::typed;

    #[test]
    fn text_output_shows_the_blockers_and_the_next_step_of_a_change() {
        let status = |step: &str, waits: Value| {
            let processes = json!({ "done": 3, "of": 4 });
            let change = json!({
                "step": step, "started_on": "2026-12-22T10:00:00Z", "issues_since": "2026-12-22T10:01:00Z",
                "ended_on": "2026-12-22T10:02:00Z", "processes": processes, "waits_for": waits,
                "sha256": "cd", "certificate": "", "hurried": false, "stolen": false,
            });
            typed::<CaView>(&json!({ "sha256": "ab", "change": change }))
        };
        let wait = json!([{ "process": "voter/voter1", "reason": "does not trust the new CA yet" }]);
        let message = text(&status("trust", wait));
        assert!(message.contains("3 of 4 processes trust it\nwaits for\n  voter/voter1: does not trust"), "{message}");
        assert!(text(&status("issue", json!([]))).ends_with("`cinnabar rotate ca finish` ends the old CA\n"));
        assert!(text(&status("ended", json!([]))).contains("the one before it ended"));
        assert!(text(&status("cancelled", json!([]))).contains("was cancelled"));
        assert_eq!(text(&CaView { sha256: "ab".to_owned(), change: None }), "CA that issues: SHA-256 ab\n");
    }
}
