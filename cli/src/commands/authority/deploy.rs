//! `cinnabar cert deploy`: the hook that ACME clients run after a renewal.
//!
//! Flow: certbot, lego and acme.sh name the new files in environment variables; the authority finds the certificate
//! that they renew. Clients do not rerun a failed hook, so an authority that is briefly down is asked
//! again.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_authority_api::http::{Deployed, Outcome, PrewrapRequest};
use hyper::Method;

use super::cert::{Upload, before, serves, way_back};
use super::prewrap::{Target, prewrapped_to};
use super::rest::AuthorityArgs;
use super::show_as;
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::{Format, print_error};

/// Most attempts to call the authority.
const ATTEMPTS_MAX: u32 = 7;
/// Pause between two of them: a minute in all, less than lego lets a hook run.
const PAUSE: Duration = Duration::from_secs(10);

/// The directory of a renewed certificate, as certbot names it.
const CERTBOT: &str = "RENEWED_LINEAGE";
/// The files of chain and key: lego 5, lego 4, acme.sh.
const FILES: [(&str, &str); 3] = [
    ("LEGO_HOOK_CERT_PATH", "LEGO_HOOK_CERT_KEY_PATH"),
    ("LEGO_CERT_PATH", "LEGO_CERT_KEY_PATH"),
    ("CERT_FULLCHAIN_PATH", "CERT_KEY_PATH"),
];

/// Chain and key that the client of this hook names.
fn files(variable: impl Fn(&str) -> Option<OsString>) -> Option<(PathBuf, PathBuf)> {
    let path = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    if let Some(directory) = path(CERTBOT) {
        return Some((directory.join("fullchain.pem"), directory.join("privkey.pem")));
    }
    FILES.iter().find_map(|(chain, key)| Some((path(chain)?, path(key)?)))
}

/// Runs it.
pub fn run(zone: &str, mut upload: Upload, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let stays_home = !upload.key_server.addresses.is_empty();
    match (&upload.certificate, &upload.key_file) {
        (Some(_), Some(_)) => {}
        (Some(_), None) if stays_home => {}
        (None, None) => {
            let (chain, key) = files(|name| std::env::var_os(name)).ok_or_else(|| {
                let message = "no certificate: run this as a hook of certbot, lego or acme.sh, or add --certificate \
                               and --key-file";
                CliError::Usage(message.to_owned())
            })?;
            (upload.certificate, upload.key_file) = (Some(chain), (!stays_home).then(|| key.into_os_string().into()));
        }
        _ => return Err(CliError::Usage("--certificate and --key-file go together".to_owned())),
    }
    let path = format!("/v1/zones/{zone}/certificates:deploy{}", upload.query());
    let offer = PrewrapRequest { deploy: true, ..PrewrapRequest::default() };
    let (target, mut body) = (Target { zone, method: Method::POST, path, offer }, upload.body()?);
    let wait = |error: &CliError| {
        if format == Format::Text {
            print_error(&retry_line(error));
        }
        std::thread::sleep(PAUSE);
    };
    let answer = persist(|| upload.prewrap.send(at, &target, &mut body, |answer: &Deployed| answer.index), wait)?;
    let chain = upload.certificate.unwrap_or_default();
    answer.map_or(Ok(()), |sent| show_as(format, &sent, |answer| text(answer, &prewrapped_to(&sent.json), &chain)))
}

fn retry_line(error: &CliError) -> String {
    format!("{}; retrying in {} s\n", error.to_string().trim_end_matches('.'), PAUSE.as_secs())
}

/// Repeats a call that may succeed a moment later.
fn persist<T>(mut call: impl FnMut() -> Result<T, CliError>, mut wait: impl FnMut(&CliError)) -> Result<T, CliError> {
    for _ in 1..ATTEMPTS_MAX {
        match call() {
            Err(error) if may_pass(&error) => wait(&error),
            answered => return answered,
        }
    }
    call()
}

fn may_pass(error: &CliError) -> bool {
    // Another change came first, or there were too many requests.
    error.may_pass() || matches!(error, CliError::Refused(rejection) if matches!(rejection.status, 409 | 429))
}

fn text(answer: &Deployed, prewrapped: &str, chain: &Path) -> String {
    let (id, entry) = (&answer.certificate.id, answer.index);
    let mut out = match answer.outcome {
        Outcome::Unchanged => format!("unchanged: {id} is {} already\n", chain.display()),
        _ if entry == 0 => "checked; nothing was stored\n".to_owned(),
        Outcome::Replaced => format!("replaced {id}, entry {entry}\n"),
        Outcome::Stored => format!("stored as {id}, entry {entry}\n"),
    };
    out += &serves(&answer.certificate);
    out += prewrapped;
    for warning in &answer.warnings {
        out += &format!("Warning  {} [{}]\n", people::plain(&warning.message), people::plain(&warning.code));
    }
    out.extend(answer.before.as_ref().map(before));
    out + &way_back(&answer.certificate)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::authority::Rejection;

    #[test]
    fn every_client_names_its_files() {
        let found = |set: &[(&str, &str)]| {
            let value =
                |name: &str| set.iter().find(|(known, _)| *known == name).map(|(_, value)| OsString::from(value));
            files(value).map(|(chain, key)| format!("{} {}", chain.display(), key.display()))
        };
        let certbot = [("RENEWED_LINEAGE", "/live/a.example"), ("RENEWED_DOMAINS", "a.example www.a.example")];
        assert_eq!(found(&certbot).unwrap(), "/live/a.example/fullchain.pem /live/a.example/privkey.pem");
        for (chain, key) in FILES {
            assert_eq!(found(&[(chain, "/a.crt"), (key, "/a.key")]).unwrap(), "/a.crt /a.key");
            assert_eq!(found(&[(chain, "/a.crt")]), None);
            assert_eq!(found(&[(chain, ""), (key, "/a.key")]), None);
        }
    }

    #[test]
    fn a_retry_is_announced_in_one_sentence() {
        let rejection = Rejection { status: 409, problem: json!({ "detail": "It must wait." }), policy: None };
        assert_eq!(retry_line(&CliError::Refused(Box::new(rejection))), "It must wait; retrying in 10 s\n");
    }

    #[test]
    fn transient_errors_are_retried_and_rejections_are_final() {
        let rejection = |status| CliError::Refused(Box::new(Rejection { status, problem: json!({}), policy: None }));
        let away = || CliError::Unreachable(String::new());
        for (failures, calls, done) in [
            (vec![away(), rejection(503), rejection(409)], 4, true),
            (vec![rejection(422)], 1, false),
            ((0..ATTEMPTS_MAX).map(|_| away()).collect(), ATTEMPTS_MAX, false),
        ] {
            let (mut failures, mut made) = (failures.into_iter(), 0);
            let call = || {
                made += 1;
                failures.next().map_or(Ok(()), Err)
            };
            let answered = persist(call, |_| ());
            assert_eq!((made, answered.is_ok()), (calls, done));
        }
    }
}
