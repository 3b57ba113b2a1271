//! The policy that keys are encrypted under: the customer's own, combined with the operators' restriction while there
//! is one.
//!
//! A narrowed policy also has a condition that every machine satisfies and that names the customer's own policy.
//! Without it, `region: EU` under the restriction `not country: RU` would share its key with another customer's own
//! policy `region: EU and not country: RU`, and the end of the restriction would widen that one, too.

use cinnabar_abe::limits::Limits;
use cinnabar_abe::{Policy, PolicyId};
use cinnabar_authority_api::SchemaVersion;
use cinnabar_authority_api::compile::Compiled;
use cinnabar_authority_api::limits::{POLICY_TEXT_BYTES_MAX, RESTRICTION_BYTES_MAX};
use cinnabar_authority_api::records::{CompiledPolicy, Narrowed, PolicyIdField, PolicyRef, Restriction};
use cinnabar_authority_api::schema::CLUSTER;
use cinnabar_runtime::ClusterId;

use super::comparison::Comparison;
use crate::problem::{Code, Problem, internal};
use crate::records::record_index::RecordIndex;

/// Digits of the customer's policy id in that condition: enough that nobody can find two policies with the same
/// ones.
const NAMED_DIGITS: usize = 32;

/// A policy as a customer wrote it.
#[derive(Debug, Clone)]
pub struct OwnPolicy {
    /// The text; empty for "everywhere".
    pub text: String,
    /// The text in canonical form.
    pub canonical: String,
    /// The compiled policy.
    pub compiled: CompiledPolicy,
    /// The schema that it was compiled under.
    pub schema: SchemaVersion,
}

impl OwnPolicy {
    /// The customer's own policy behind a policy key; none if the key's record is missing.
    pub fn of(record_index: &RecordIndex, policy: &PolicyRef) -> Option<Self> {
        let record = &record_index.policy(policy)?.record;
        let (text, canonical, compiled) = match record_index.rotations().narrowed(&policy.id.0) {
            Some(own) => (&own.text, &own.canonical, &own.compiled),
            None => (&record.text, &record.canonical, &record.compiled),
        };
        let (text, canonical, compiled) = (text.clone(), canonical.clone(), compiled.clone());
        Some(Self { text, canonical, compiled, schema: record.schema })
    }

    /// Could a machine satisfy this policy but not `new`?
    pub fn is_narrowed_by(&self, new: &Policy, comparison: &mut Comparison) -> bool {
        self.compiled.policy().ok().is_none_or(|old| comparison.is_wider(&old, new))
    }

    /// A policy that a customer sent.
    pub fn sent(compiled: &Compiled, schema: SchemaVersion) -> Self {
        let (text, canonical) = (compiled.text.clone(), compiled.canonical.clone());
        Self { text, canonical, compiled: (&compiled.policy).into(), schema }
    }
}

/// The policy that keys are encrypted under, with the customer's own policy that it comes from.
#[derive(Debug, Clone)]
pub struct Effective {
    /// Its id.
    pub id: PolicyId,
    /// The id of the customer's own policy; the same without a restriction.
    pub own: PolicyId,
    /// The policy.
    pub policy: Policy,
    /// The customer's text.
    pub text: String,
    /// The policy in canonical form, for people.
    pub canonical: String,
    /// The schema that it was compiled under.
    pub schema: SchemaVersion,
    /// The customer's policy that the restriction narrowed; none without a restriction.
    pub narrowed: Option<Narrowed>,
}

impl Effective {
    /// Combines a customer's own policy with this restriction. Takes some microseconds for each condition.
    ///
    /// # Errors
    /// `policy-syntax` when it is too large with the restriction; `internal`.
    pub fn of(own: OwnPolicy, restriction: Option<&Restriction>, cluster: &ClusterId) -> Result<Self, Problem> {
        let bytes = cluster.as_str().as_bytes();
        let policy = own.compiled.policy().map_err(|error| internal("a compiled policy", &error))?;
        let id = policy.id(bytes);
        let OwnPolicy { text, canonical, compiled, schema } = own;
        let Some(restriction) = restriction else {
            return Ok(Self { id, own: id, policy, text, canonical, schema, narrowed: None });
        };
        let joined = format!("({compiled} and {})", naming(&id, &restriction.compiled));
        let policy =
            Policy::parse_with(&joined, &Limits::FORMAT).map_err(|error| internal("a joined policy", &error))?;
        if let Err(error) = policy.check_size(&Limits::default(), &text) {
            let detail = format!("`{canonical}` is too large together with the restriction in force.");
            return Err(Problem::new(Code::PolicySyntax, detail).spoken_as(error.kind().code()).at("/policy"));
        }
        let by = restriction.compiled.policy().map_err(|error| internal("a restriction", &error))?.id(bytes);
        let narrower = policy.id(bytes);
        let shown = format!("({canonical}) and ({})", restriction.canonical);
        let shown = if shown.len() > 2 * POLICY_TEXT_BYTES_MAX { canonical.clone() } else { shown };
        let narrowed =
            Narrowed { id: PolicyIdField(narrower), by: PolicyIdField(by), text: text.clone(), canonical, compiled };
        Ok(Self { id: narrower, own: id, policy, text, canonical: shown, schema, narrowed: Some(narrowed) })
    }

    /// The policy of a stored key, whatever restriction is in force; none if the key's record is missing.
    pub fn stored(record_index: &RecordIndex, key: &PolicyRef) -> Option<Self> {
        let info = record_index.policy(key)?;
        let (text, canonical, schema) = (info.record.text.clone(), info.record.canonical.clone(), info.record.schema);
        let (id, own) = (key.id.0, record_index.rotations().own(&key.id.0));
        // The store has its `narrowed/` record already.
        Some(Self { id, own, policy: info.policy()?.clone(), text, canonical, schema, narrowed: None })
    }

    /// The id of the restriction's policy; none without a restriction.
    pub fn restriction(&self) -> Option<PolicyId> {
        self.narrowed.as_ref().map(|narrowed| narrowed.by.0)
    }
}

/// The restriction, with the condition that names the customer's own policy.
fn naming(own: &PolicyId, restriction: &CompiledPolicy) -> String {
    format!("(not {CLUSTER}:narrowed_{} and {restriction})", &own.to_string()[..NAMED_DIGITS])
}

/// Refuses a restriction that is too large to be added to every policy that customers may have.
///
/// # Errors
/// `policy-syntax`, reported as `too-large`.
pub fn check_restriction(restriction: &Policy) -> Result<(), Problem> {
    let text = naming(&PolicyId::from_bytes([0; 32]), &restriction.into());
    let limits = Limits { ciphertext_bytes: RESTRICTION_BYTES_MAX, ..Limits::FORMAT };
    Policy::parse_with(&text, &limits).map(drop).map_err(|error| {
        Problem::new(Code::PolicySyntax, format!("The restriction is too large: {}.", error.hint()))
            .spoken_as(error.kind().code())
            .at("/policy")
            .hint("Use fewer conditions, such as a region in place of its countries.")
    })
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::Attributes;
    use cinnabar_abe::limits::CIPHERTEXT_BYTES_MAX;

    use super::*;

    fn own(text: &str) -> OwnPolicy {
        let compiled = (&Policy::parse(text).unwrap()).into();
        OwnPolicy { text: text.to_owned(), canonical: text.to_owned(), compiled, schema: SchemaVersion::FIRST }
    }

    fn restriction(text: &str) -> Restriction {
        let OwnPolicy { text, canonical, compiled, .. } = own(text);
        Restriction { text, canonical, compiled, since_ms: 0, no_serving: false, moved: Vec::new() }
    }

    #[test]
    fn a_narrowed_policy_is_both_and_shares_no_id_with_another() {
        let (cluster, not_fr) = ("acme".parse().unwrap(), restriction("not country: FR"));
        let of = |text: &str, restriction| Effective::of(own(text), restriction, &cluster).unwrap();
        let texts = ["region_EU: 1", "region_EU: 1 and not country: FR", "cluster: acme", "not country: FR"];
        let mut ids = std::collections::BTreeSet::new();
        for text in texts {
            let (plain, narrowed) = (of(text, None), of(text, Some(&not_fr)));
            assert!(plain.own == plain.id && narrowed.own == plain.id && plain.restriction().is_none());
            ids.extend([plain.id, narrowed.id]);
            for (country, region) in [("FR", "1"), ("FR", "0"), ("DE", "1"), ("DE", "0")] {
                let pairs = [("cluster", "acme"), ("country", country), ("region_EU", region)];
                let machine = Attributes::new(pairs).unwrap();
                let both = plain.policy.is_satisfied_by(&machine) && country != "FR";
                assert_eq!(narrowed.policy.is_satisfied_by(&machine), both, "{text} at {country} {region}");
            }
        }
        assert_eq!(ids.len(), 2 * texts.len());
    }

    #[test]
    fn a_restriction_fits_on_top_of_the_largest_policy() {
        let many = |n: u32, word: &str| (0..n).map(|n| format!("not country: A{n}")).collect::<Vec<_>>().join(word);
        let largest = |word, most| {
            let fits =
                |n: &u32| Policy::parse(&many(*n, word)).is_ok_and(|policy| policy.ciphertext_bytes(0) <= Some(most));
            (1..100).take_while(fits).last().unwrap()
        };
        let policy = many(largest(" or ", CIPHERTEXT_BYTES_MAX - RESTRICTION_BYTES_MAX), " or ");
        let checked = |n| check_restriction(&Policy::parse(&many(n, " and ")).unwrap());
        let most = (1..100).take_while(|n| checked(*n).is_ok()).last().unwrap();
        assert!(most >= 6, "{most} conditions");
        let restriction = restriction(&many(most, " and "));
        let joined = Effective::of(own(&policy), Some(&restriction), &"acme".parse().unwrap()).unwrap();
        assert!(joined.policy.ciphertext_bytes(128) <= Some(CIPHERTEXT_BYTES_MAX));
    }
}
