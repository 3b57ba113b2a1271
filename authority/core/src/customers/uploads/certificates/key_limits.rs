//! The limits of a key pair: policy, `served_by` and minimum TLS version of all of a zone's certificates that have it.
//!
//! Flow: every change that writes a certificate for its owner calls [`LimitsCheck::plan`]; dry runs call
//! [`LimitsCheck::check`]. [`LimitsCheck::widest`] describes the limits for a certificate's view.
//! Invariant: without an acknowledgement, no change gives a key pair a wider limit than another stored certificate
//! sets for it, expired or not. A limit that the certificate already has for this key pair is not checked again.

use std::num::NonZeroU32;

use cinnabar_abe::Policy;
use cinnabar_authority_api::CertId;
use cinnabar_authority_api::compile::{Compiled, EVERYWHERE, decompile};
use cinnabar_authority_api::http::KeyLimits;
use cinnabar_authority_api::records::{Cert, CompiledPolicy, Content, KeyGroup, TlsVersion};
use cinnabar_runtime::simulation::is_planted;

use crate::customers::policies::comparison::Comparison;
use crate::customers::policies::effective::OwnPolicy;
use crate::customers::uploads::WIDER_LIMITS;
use crate::input::certificate::key_id;
use crate::limits::{COMPARISON_STEPS_PER_LIMIT, KEY_GROUPS};
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;
use crate::records::record_index::{CertInfo, RecordIndex};

/// Compares a certificate's limits with those of the zone's other certificates for its key pair.
#[derive(Clone, Default)]
pub(super) struct LimitsCheck {
    /// The owner's policy; none for that of the certificate's policy key, which must then be stored.
    policy: Option<Compiled>,
    /// Has the owner acknowledged wider limits?
    is_acknowledged: bool,
}

impl LimitsCheck {
    /// The check for a request with this policy and these acknowledgements.
    pub(super) fn new(policy: Option<Compiled>, acknowledge: &[String]) -> Self {
        Self { policy, is_acknowledged: acknowledge.iter().any(|word| word == WIDER_LIMITS) }
    }

    /// Checks a certificate, and adds the condition that no other process has set limits for its key pair meanwhile.
    pub(super) fn plan(&self, record_index: &RecordIndex, plan: &mut Plan, cert: &Cert) -> Result<(), Problem> {
        self.check(record_index, cert)?;
        let [high, low, ..] = key_id(&cert.chain[0]);
        let number = NonZeroU32::MIN.saturating_add(u32::from(u16::from_be_bytes([high, low])) % KEY_GROUPS);
        let group = KeyGroup { zone: cert.zone.clone(), number };
        if cert.policy_text.is_empty() && cert.served_by.is_none() && cert.tls.min_tls_version == TlsVersion::Tls12 {
            // Nothing is wider than this certificate, so other changes need not notice it.
            plan.rest_on(group.key());
        } else {
            plan.put(group);
        }
        Ok(())
    }

    /// Refuses a certificate that would widen a limit of its key pair.
    pub(super) fn check(&self, record_index: &RecordIndex, cert: &Cert) -> Result<(), Problem> {
        let key_id = key_id(&cert.chain[0]);
        let is_accepted = self.is_acknowledged || is_planted("wider-second-certificate");
        if is_accepted || others(record_index, cert, key_id).next().is_none() {
            return Ok(());
        }
        let Some(new) = self.limits(record_index, cert) else { return Ok(()) };
        let present = record_index.certs().get(&(cert.zone.clone(), cert.id.clone()));
        let present = present.filter(|info| info.key_id == key_id).and_then(|info| Limits::of(record_index, info));
        for limit in LIMITS {
            let comparison = &mut Comparison::default();
            if present.as_ref().is_some_and(|present| !new.exceeds(present, limit, comparison)) {
                continue;
            }
            let narrower = others(record_index, cert, key_id).find(|(_, other)| new.exceeds(other, limit, comparison));
            if let Some((id, other)) = narrower {
                let (field, theirs) = (limit.field(), other.text(record_index, limit));
                let detail = format!(
                    "Certificate {id} limits the same key pair by `{field}` to `{theirs}`; this one may allow more."
                );
                let hint = "Set the same limit, use a new key pair, or send \"acknowledge\": [\"wider-limits\"].";
                return Err(Problem::new(Code::WiderLimits, detail).at(format!("/{field}")).hint(hint));
            }
        }
        Ok(())
    }

    /// The widest limits of a certificate's key pair; none if they are the certificate's own.
    pub(super) fn widest(&self, record_index: &RecordIndex, cert: &Cert) -> Option<KeyLimits> {
        let mut others = others(record_index, cert, key_id(&cert.chain[0])).peekable();
        others.peek()?;
        let own = self.limits(record_index, cert)?;
        let comparison = &mut Comparison::default();
        // For each limit, the values that no other value contains.
        let (mut widest, mut certificates) = (LIMITS.map(|_| vec![own.clone()]), Vec::new());
        for (id, other) in others {
            for (limit, kept) in LIMITS.into_iter().zip(&mut widest) {
                if kept.iter().all(|one| other.exceeds(one, limit, comparison)) {
                    kept.retain(|one| one.exceeds(&other, limit, comparison));
                    kept.push(other.clone());
                    certificates.push(id.clone());
                }
            }
            certificates.dedup();
            if !comparison.spend(0) {
                let (policy, min_tls_version) = (EVERYWHERE.to_owned(), TlsVersion::Tls12);
                return Some(KeyLimits { policy, served_by: None, min_tls_version, certificates });
            }
        }
        let [policies, served_by, versions] = &widest;
        (!certificates.is_empty()).then(|| KeyLimits {
            policy: either(record_index, policies, Limit::Policy),
            served_by: served_by[0].served_by.is_some().then(|| either(record_index, served_by, Limit::ServedBy)),
            min_tls_version: versions[0].min_tls_version,
            certificates,
        })
    }

    fn limits(&self, record_index: &RecordIndex, cert: &Cert) -> Option<Limits> {
        let Some(Compiled { policy, canonical, .. }) = self.policy.clone() else {
            return Limits::of(record_index, &CertInfo::from(cert));
        };
        let served_by = cert.served_by.as_ref().map(CompiledPolicy::policy).transpose().ok()?;
        Some(Limits { policy, canonical, served_by, min_tls_version: cert.tls.min_tls_version })
    }
}

/// One of the other certificates with this key pair for each combination of limits.
fn others<'a>(
    record_index: &'a RecordIndex,
    cert: &'a Cert,
    key_id: [u8; 32],
) -> impl Iterator<Item = (&'a CertId, Limits)> {
    record_index.key_pairs().of(&cert.zone, key_id).filter_map(move |mut ids| {
        let id = ids.find(|id| **id != cert.id)?;
        let info = record_index.certs().get(&(cert.zone.clone(), id.clone()))?;
        Some((id, Limits::of(record_index, info)?))
    })
}

/// A compiled policy as a customer can send it.
pub(super) fn written(record_index: &RecordIndex, policy: &Policy) -> String {
    record_index.schema().map_or_else(|| policy.to_string(), |(_, schema)| decompile(policy, schema))
}

/// The text of a limit that allows what any of these allows.
fn either(record_index: &RecordIndex, all: &[Limits], limit: Limit) -> String {
    match all {
        [one] => one.text(record_index, limit),
        _ => all.iter().map(|one| format!("({})", one.text(record_index, limit))).collect::<Vec<_>>().join(" or "),
    }
}

/// A setting that limits the use of a key pair.
#[derive(Clone, Copy)]
enum Limit {
    Policy,
    ServedBy,
    MinTlsVersion,
}

const LIMITS: [Limit; 3] = [Limit::Policy, Limit::ServedBy, Limit::MinTlsVersion];

impl Limit {
    fn field(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::ServedBy => "served_by",
            Self::MinTlsVersion => "min_tls_version",
        }
    }
}

/// The limits of one certificate, as its owner set them: a restriction is not among them.
#[derive(Clone)]
struct Limits {
    policy: Policy,
    canonical: String,
    served_by: Option<Policy>,
    min_tls_version: TlsVersion,
}

impl Limits {
    /// None if the record of its policy key is missing.
    fn of(record_index: &RecordIndex, info: &CertInfo) -> Option<Self> {
        let OwnPolicy { compiled, canonical, .. } = OwnPolicy::of(record_index, &info.policy)?;
        let served_by = info.served_by.as_deref().map(CompiledPolicy::policy).transpose().ok()?;
        Some(Self { policy: compiled.policy().ok()?, canonical, served_by, min_tls_version: info.tls.min_tls_version })
    }

    /// May this limit allow anything that the other's does not?
    fn exceeds(&self, other: &Self, limit: Limit, comparison: &mut Comparison) -> bool {
        if !comparison.spend(COMPARISON_STEPS_PER_LIMIT) {
            return true;
        }
        match (limit, &self.served_by, &other.served_by) {
            (Limit::Policy, ..) => comparison.is_wider(&self.policy, &other.policy),
            (Limit::ServedBy, Some(ours), Some(theirs)) => comparison.is_wider(ours, theirs),
            (Limit::ServedBy, _, theirs) => theirs.is_some(),
            (Limit::MinTlsVersion, ..) => {
                self.min_tls_version == TlsVersion::Tls12 && other.min_tls_version == TlsVersion::Tls13
            }
        }
    }

    fn text(&self, record_index: &RecordIndex, limit: Limit) -> String {
        match limit {
            Limit::Policy => self.canonical.clone(),
            Limit::ServedBy => {
                self.served_by.as_ref().map_or_else(|| EVERYWHERE.to_owned(), |policy| written(record_index, policy))
            }
            Limit::MinTlsVersion => self.min_tls_version.to_string(),
        }
    }
}
