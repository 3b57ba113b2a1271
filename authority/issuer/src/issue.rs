//! Certificates for the cluster's processes, except edge machines, which enrol.

use cinnabar_authority_api::oidc::{NAME_PREFIX, is_signed_in};
use cinnabar_key_storage::control::{CertificateSpec, IssuedPem};
use cinnabar_key_storage::opening::EncodedSecret;
use cinnabar_runtime::pki::{CertificateAuthority, San, Validity};
use cinnabar_runtime::{Env, Identity, Role};

use crate::audit::{Audit, Entry};
use crate::key_storage::{KeyStorage, Opener};

/// Longest validity of such a certificate, in days.
pub const CERTIFICATE_DAYS_MAX: u32 = 397;

/// Issues a certificate with a new key. The audit log has a line before the certificate is returned. Blocks, because
/// the CA's key must be opened.
///
/// # Errors
/// Message for the operator.
pub fn issue(
    key_storage: &KeyStorage,
    audit: &Audit,
    opener: Opener<'_>,
    actor: &str,
    wanted: &CertificateSpec,
    env: &Env,
) -> Result<IssuedPem, String> {
    check(wanted)?;
    let ca = key_storage.ca(opener).map_err(|error| error.to_string())?;
    let mut issued = issue_by(&ca, audit, actor, wanted, env)?;
    // With the link, processes that trust only the previous CA accept the certificate, too.
    let (link, _) = key_storage.ca_before().map_err(|error| error.to_string())?;
    issued.certificate.push_str(&link.unwrap_or_default());
    Ok(issued)
}

fn check(wanted: &CertificateSpec) -> Result<(), String> {
    if wanted.role == Role::Edge {
        return Err("edge machines enrol: `cinnabar machine token` creates their token".to_owned());
    }
    if is_signed_in(&wanted.name) {
        return Err(format!(
            "--name {}: only `cinnabar login` gives names that begin with `{NAME_PREFIX}`",
            wanted.name
        ));
    }
    if wanted.days == 0 || wanted.days > CERTIFICATE_DAYS_MAX {
        return Err(format!("--days {}: 1 to {CERTIFICATE_DAYS_MAX}", wanted.days));
    }
    Ok(())
}

/// As [`issue`], with a CA whose key is open.
///
/// # Errors
/// Message for the operator.
pub fn issue_by(
    ca: &CertificateAuthority,
    audit: &Audit,
    actor: &str,
    wanted: &CertificateSpec,
    env: &Env,
) -> Result<IssuedPem, String> {
    check(wanted)?;
    let identity = Identity { cluster: ca.cluster().clone(), role: wanted.role, name: wanted.name.clone() };
    let (subject, days) = (identity.to_string(), wanted.days.to_string());
    let ips = wanted.ip.iter().map(ToString::to_string);
    let names = wanted.dns.iter().cloned().chain(ips).collect::<Vec<_>>().join(" ");
    let details = [("days", days.as_str()), ("names", &names)];
    audit
        .append(&Entry { actor, action: "issue certificate", subject: &subject, details: &details })
        .map_err(|error| error.to_string())?;
    let dns = wanted.dns.iter().cloned().map(San::Dns);
    let sans: Vec<San> = dns.chain(wanted.ip.iter().copied().map(San::Ip)).collect();
    let validity = Validity::days(wanted.days, env.clock.unix_ms());
    let mut issued = ca.issue(&identity, &sans, validity, &*env.rng).map_err(|error| error.to_string())?;
    let key = EncodedSecret::new(std::mem::take(&mut *issued.key_pem));
    Ok(IssuedPem { certificate: issued.certificate_pem.clone(), key, ca: ca.certificate_pem().to_owned() })
}
