//! This node's name and attributes, which decide its stage in a rollout.
//!
//! Invariant: attributes from the surrounding process are on disk before they are used, so a node that restarts serves
//! the same stage from its first read.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use cinnabar_kv_api::codec;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::namespace::Machine;
use cinnabar_runtime::Identity;

use crate::files::{read_if_there, replace_file, with_checksum, without_checksum};

const FILE: &str = "attributes";
const FORMAT: u8 = 1;

/// Labels and their values.
pub type Attributes = BTreeMap<String, String>;

/// The sources of a node's attributes.
#[derive(Debug)]
pub struct MachineAttributes {
    dir: Option<PathBuf>,
    /// From the configuration.
    pub configured: Attributes,
    /// From an edge machine's record; they replace configured ones with the same label.
    learnt: Attributes,
}

impl MachineAttributes {
    /// Reads the attributes that an earlier process has learnt; without a directory, none are stored.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: Option<PathBuf>) -> io::Result<Self> {
        let decode = |bytes: Vec<u8>| {
            let bytes = without_checksum(&bytes).unwrap_or_default();
            codec::decode::<Attributes, RECORD_BYTES_MAX>(FILE, FORMAT, bytes).unwrap_or_else(|error| {
                tracing::error!(%error, "the file `{FILE}` is damaged: waiting for this machine's record");
                Attributes::new()
            })
        };
        let stored = dir.as_ref().map(|dir| read_if_there(&dir.join(FILE))).transpose()?.flatten();
        Ok(Self { dir, configured: Attributes::new(), learnt: stored.map(decode).unwrap_or_default() })
    }

    /// Replaces the learnt attributes; returns whether they have changed.
    ///
    /// # Errors
    /// I/O errors; the old ones then stay.
    pub fn learn(&mut self, learnt: Attributes) -> io::Result<bool> {
        if learnt == self.learnt {
            return Ok(false);
        }
        if let Some(dir) = &self.dir {
            replace_file(dir, FILE, &with_checksum(&codec::encode(FORMAT, &learnt)))?;
        }
        self.learnt = learnt;
        Ok(true)
    }

    /// The node with this identity, as a plan sees it.
    pub fn machine(&self, identity: &Identity) -> Machine {
        let mut attributes = self.configured.clone();
        attributes.extend(self.learnt.clone());
        attributes.insert("role".to_owned(), identity.role.to_string());
        Machine { name: identity.name.to_string(), attributes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learnt_attributes_outlive_the_process_and_replace_configured_ones() {
        let dir = tempfile::tempdir().unwrap();
        let open = || MachineAttributes::open(Some(dir.path().to_owned())).unwrap();
        let of = |pairs: &[(&str, &str)]| -> Attributes {
            pairs.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect()
        };
        assert!(open().learn(of(&[("dc", "fra"), ("role", "voter")])).unwrap());
        let mut restarted = open();
        restarted.configured = of(&[("dc", "ams"), ("rack", "7")]);
        let machine = restarted.machine(&"spiffe://prod/edge/m1".parse().unwrap());
        assert_eq!(machine.attributes, of(&[("dc", "fra"), ("rack", "7"), ("role", "edge")]));
    }
}
