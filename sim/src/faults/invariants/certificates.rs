//! A certificate that the authority reported as stored stays there with its key, until a later version replaces it.
//! Each name lists the certificates that serve it, even if others were stored at the same time. Source:
//! authority/core/src/records/publisher.rs: a change is checked against the records that it was planned with. Finds:
//! conditions that are taken from a newer record index.

use super::Invariant;
use crate::faults::services::moment::{Closing, Moment};

/// Has no state: each moment is checked separately.
pub struct Certificates;

impl Invariant for Certificates {
    fn name(&self) -> &'static str {
        "certificates"
    }

    fn check_services(&mut self, moment: &Moment) -> Result<(), String> {
        match moment.names.iter().find(|name| name.listed != name.wanted) {
            Some(name) => Err(format!("{} lists {:?}, not {:?}", name.hostname, name.listed, name.wanted)),
            None => Ok(()),
        }
    }

    fn end_services(&mut self, closing: &Closing) -> Result<(), String> {
        closing.lost.first().map_or(Ok(()), |lost| Err(lost.clone()))
    }
}
