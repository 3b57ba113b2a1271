//! Requests: JSON fields, certificates and host names, parsed with errors that name the field.

pub mod certificate;
pub mod fields;
pub mod hostname;
