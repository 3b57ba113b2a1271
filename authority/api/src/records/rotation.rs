//! Operators' intents for keys: the rotation to a new generation, and a temporary restriction of all policies.
//!
//! Both are intents. The remaining work is always derived from the other records, so a process that dies
//! in the middle loses no state.

use cinnabar_abe::{Attributes, Policy, PolicyError};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{CompiledPolicy, Content, PolicyIdField, bounded};
use crate::limits::{POLICY_TEXT_BYTES_MAX, ROTATION_MACHINES_MAX};
use crate::names::{Generation, MachineId};

/// The reason of a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Because {
    /// A regular rotation: nobody is suspected.
    Routine,
    /// These machines are not trusted any more, or not with the attributes that they had: the keys that one of them
    /// could ever open are exposed.
    Machines(Vec<MachineId>),
    /// Somebody else knows the system secret key: every key is exposed.
    Compromised,
}

/// A rotation: one generation of the system key pair replaces another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The new generation.
    pub generation: Generation,
    /// The generation that it replaces.
    pub replaces: Generation,
    /// Reason.
    pub because: Because,
    /// Start, in milliseconds since 1970.
    pub started_ms: u64,
    /// Is it paused until an operator resumes it?
    pub paused: bool,
    /// Machines that it does not wait for, in ascending order.
    pub excluded: Vec<MachineId>,
    /// Did an operator accept that machines which have not shown that they work without the old generation lose its
    /// keys?
    pub forced: bool,
    /// End, in milliseconds since 1970; 0 while it is under way.
    pub ended_ms: u64,
    /// The restriction that was in force at its start: the place that it excludes counts as lost.
    pub restriction: Option<RestrictionAtStart>,
}

/// The restriction under which a rotation started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestrictionAtStart {
    /// Its condition.
    pub compiled: CompiledPolicy,
    /// Its start, which distinguishes it from an earlier or later restriction with the same condition.
    pub since_ms: u64,
}

impl Rotation {
    /// Is it under way, paused or not?
    pub fn is_under_way(&self) -> bool {
        self.ended_ms == 0
    }
}

fn ascending(field: &str, machines: &[MachineId]) -> Result<(), String> {
    bounded(field, 0, ROTATION_MACHINES_MAX, machines.len())?;
    if machines.windows(2).all(|pair| pair[0] < pair[1]) { Ok(()) } else { Err(format!("{field}: machines ascend")) }
}

impl Content for Rotation {
    stored_as!(ends: false, |this| Rotation(this.generation));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        if self.replaces >= self.generation {
            return Err("replaces: not an earlier generation".to_owned());
        }
        if let Because::Machines(machines) = &self.because {
            bounded("because of machines", 1, ROTATION_MACHINES_MAX, machines.len())?;
            ascending("because of machines", machines)?;
        }
        if let Some(restriction) = &self.restriction {
            restriction.compiled.policy().map_err(|error| format!("restriction: {error}"))?;
        }
        ascending("excluded", &self.excluded)
    }
}

/// An additional condition for every policy, as long as this record exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    /// The operator's text.
    pub text: String,
    /// Its canonical form.
    pub canonical: String,
    /// The same compiled.
    pub compiled: CompiledPolicy,
    /// Time since which this condition is in force, in milliseconds since 1970.
    pub since_ms: u64,
    /// Do the excluded machines also lose the right to request signatures?
    pub no_serving: bool,
    /// Machines that the inventory excludes although their issued attributes satisfy the condition, in ascending order.
    pub moved: Vec<MachineId>,
}

impl Restriction {
    /// The part of it that a rotation records.
    pub fn at_start(&self) -> RestrictionAtStart {
        RestrictionAtStart { compiled: self.compiled.clone(), since_ms: self.since_ms }
    }

    /// The machines that it excludes.
    ///
    /// # Errors
    /// As [`CompiledPolicy::policy`]; never for a verified record.
    pub fn place(&self) -> Result<RestrictedPlace, PolicyError> {
        Ok(RestrictedPlace { allowed: self.compiled.policy()?, moved: self.moved.clone(), no_serving: self.no_serving })
    }
}

/// The machines that a restriction excludes. Edge nodes and the authority decide with this one rule.
#[derive(Debug, Clone)]
pub struct RestrictedPlace {
    /// The condition that machines outside the place satisfy.
    pub allowed: Policy,
    /// As [`Restriction::no_serving`].
    pub no_serving: bool,
    moved: Vec<MachineId>,
}

impl RestrictedPlace {
    /// Is a machine in the place? `newest` are its newest issued attributes; a machine without any is in the place.
    pub fn contains(&self, id: &MachineId, newest: Option<&Attributes>) -> bool {
        self.moved.binary_search(id).is_ok() || !newest.is_some_and(|newest| self.allowed.is_satisfied_by(newest))
    }
}

impl Content for Restriction {
    stored_as!(ends: true, |_| Restriction);

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        ascending("moved", &self.moved)?;
        check_texts(&self.text, &self.canonical, &self.compiled)
    }
}

/// The policy that a restriction narrowed; it applies again when the restriction is lifted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Narrowed {
    /// The narrower policy.
    pub id: PolicyIdField,
    /// The restriction, by the id of its policy.
    pub by: PolicyIdField,
    /// The customer's text; empty for "everywhere".
    pub text: String,
    /// Its canonical form.
    pub canonical: String,
    /// The same compiled, without the restriction.
    pub compiled: CompiledPolicy,
}

impl Content for Narrowed {
    stored_as!(ends: false, |this| Narrowed(this.id.0));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        check_texts(&self.text, &self.canonical, &self.compiled)
    }
}

fn check_texts(text: &str, canonical: &str, compiled: &CompiledPolicy) -> Result<(), String> {
    bounded("text", 0, POLICY_TEXT_BYTES_MAX, text.len())?;
    bounded("canonical", 1, 2 * POLICY_TEXT_BYTES_MAX, canonical.len())?;
    bounded("compiled", 1, 4 * POLICY_TEXT_BYTES_MAX, compiled.len())?;
    compiled.policy().map(drop).map_err(|error| format!("compiled: {error}"))
}
