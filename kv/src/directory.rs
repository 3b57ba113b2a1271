//! Owner of `data_dir`, and the consequences of damaged files for that node.
//!
//! The file `owner` names the node that a directory belongs to. A voter without an assignment does not write it: its
//! directory has no owner yet. Invariant: no node starts on the directory of another.
//!
//! A voter's promises are stored nowhere else, so a damaged voter is replaced. A replica or an edge node fetches its
//! copy again without help (`process.rs`). Its directory must never be emptied for that, because it contains an edge
//! node's enrolment.

use std::io;
use std::path::{Path, PathBuf};

use cinnabar_kv_api::{NodeId, StoreId, codec};
use cinnabar_runtime::{ClusterId, Identity, Role, fs};
use serde::{Deserialize, Serialize};

use crate::files::{read_if_there, replace_file, unless_missing};
use crate::local::{CHECKPOINT_FILE, CURRENT_FILE};

/// File with the name of the owner: `1 spiffe://CLUSTER/ROLE/NAME`.
pub const OWNER_FILE: &str = "owner";
const OWNER_FORMAT: &str = "1 ";
pub(crate) const ASSIGNMENT_FILE: &str = "node";
pub(crate) const ASSIGNMENT_FORMAT: u8 = 1;
/// Directory in a voter's `data_dir` for a backup while it is restored. While this directory exists and no voter's id
/// does, the files next to it belong to an interrupted restore.
pub const UPLOAD_DIRECTORY: &str = "restore";
/// File in a voter's `data_dir` that names the backup from which its store was created: a `BackupPoint`.
pub const ORIGIN_FILE: &str = "restored";

/// The voter, and its store, that a directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The cluster.
    pub cluster: ClusterId,
    /// The store.
    pub store_id: StoreId,
    /// The node id.
    pub node_id: NodeId,
}

/// Reason why a node does not start on a directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The directory belongs to another node.
    #[error("data_dir: {} belongs to {owner}, this node is {ours}; name this node's own directory, or an empty one", dir.display())]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// Its owner.
        owner: String,
        /// This node.
        ours: Box<Identity>,
    },
    /// A voter's directory has a store, but no file that says which voter it belongs to.
    #[error(
        "data_dir: {} holds a store, but no file `{ASSIGNMENT_FILE}`: it belongs to a replica, or \
         the file was lost. Name this voter's own directory. If this is it, {REPLACE}",
        .0.display()
    )]
    Nameless(PathBuf),
    /// The file that names the owner is damaged.
    #[error("{}: damaged: it does not name a node; if this directory is {ours}'s, delete the file: it is written \
             again", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// This node.
        ours: Box<Identity>,
    },
    /// I/O errors.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
}

/// Instructions for an operator whose voter has lost data. Without a majority of the others, the files left in its
/// directory may be the only copy.
pub const REPLACE: &str = "while a majority of the other voters runs, replace this one: `cinnabar cluster remove-voter \
                           NAME`, empty its data_dir, start it, `cinnabar cluster add-voter ADDRESS` \
                           (docs/troubleshooting.md, \"A damaged voter\"); without one, keep the directory and read \
                           \"Lost quorum\" in docs/disaster-recovery.md";

/// Checks that a directory belongs to this node, and writes the owner into one that has some of the node's data.
///
/// # Errors
/// [`DirectoryError`].
pub fn claim(dir: &Path, ours: &Identity) -> Result<(), DirectoryError> {
    let path = dir.join(OWNER_FILE);
    let failed = |error| DirectoryError::Io { path: path.clone(), error };
    let foreign = |owner: String| DirectoryError::Foreign { dir: dir.to_owned(), owner, ours: Box::new(ours.clone()) };
    let known = read_if_there(&path).map_err(failed)?;
    if let Some(bytes) = &known {
        let owner = std::str::from_utf8(bytes).ok().and_then(|text| text.trim_end().strip_prefix(OWNER_FORMAT));
        let owner = owner.and_then(|text| text.parse::<Identity>().ok());
        let owner =
            owner.ok_or_else(|| DirectoryError::Damaged { path: path.clone(), ours: Box::new(ours.clone()) })?;
        if !is_same(&owner, ours) {
            return Err(foreign(owner.to_string()));
        }
    }
    // The owner file is missing after a crash in `assign`, and after an operator deleted a damaged one.
    let mark = || if known.is_some() { Ok(()) } else { mark(dir, ours).map_err(failed) };
    let assigned = fs::exists(dir.join(ASSIGNMENT_FILE));
    match ours.role {
        Role::Voter if assigned => mark(),
        // An interrupted restore: the next one begins by removing it.
        Role::Voter if fs::exists(dir.join(UPLOAD_DIRECTORY)) => Ok(()),
        Role::Voter if fs::exists(dir.join("state").join(CURRENT_FILE)) || fs::exists(dir.join(CHECKPOINT_FILE)) => {
            Err(DirectoryError::Nameless(dir.to_owned()))
        }
        Role::Voter => Ok(()),
        _ if assigned => Err(foreign("a voter".to_owned())),
        _ => mark(),
    }
}

/// Writes the owner of a directory.
///
/// # Errors
/// I/O errors.
pub fn mark(dir: &Path, owner: &Identity) -> io::Result<()> {
    replace_file(dir, OWNER_FILE, format!("{OWNER_FORMAT}{owner}\n").as_bytes())
}

/// Assigns the directory to the voter. This is the last step: before it, the directory belongs to no voter, and an
/// interrupted restore is recognised.
///
/// # Errors
/// I/O errors.
pub fn assign(data_dir: &Path, assignment: &Assignment, owner: &Identity) -> io::Result<()> {
    replace_file(data_dir, ASSIGNMENT_FILE, &codec::encode(ASSIGNMENT_FORMAT, assignment))?;
    mark(data_dir, owner)
}

/// Removes the remains of an interrupted restore from a directory that belongs to no voter: [`UPLOAD_DIRECTORY`] and
/// everything next to it.
///
/// # Errors
/// I/O errors.
pub fn remove_cut(data_dir: &Path) -> io::Result<()> {
    if !fs::exists(data_dir.join(UPLOAD_DIRECTORY)) || fs::exists(data_dir.join(ASSIGNMENT_FILE)) {
        return Ok(());
    }
    let origin = fs::remove_file(data_dir.join(ORIGIN_FILE));
    let parts = ["state", "log", UPLOAD_DIRECTORY].map(|part| fs::remove_dir_all(data_dir.join(part)));
    [origin].into_iter().chain(parts).try_for_each(unless_missing)?;
    fs::sync_dir(data_dir)
}

/// An edge machine may enrol again under another id; `trust.toml` has its current one.
fn is_same(owner: &Identity, ours: &Identity) -> bool {
    owner == ours || (owner.role == Role::Edge && ours.role == Role::Edge && owner.cluster == ours.cluster)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn claimed(dir: &Path, identity: &str) -> Result<(), String> {
        claim(dir, &format!("spiffe://prod/{identity}").parse().unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_directory_belongs_to_one_node_permanently() {
        let owners = ["voter/a", "replica/a", "edge/a"];
        for owner in owners {
            let directory = tempfile::tempdir().unwrap();
            let dir = directory.path();
            if owner == "voter/a" {
                fs::write(dir.join(ASSIGNMENT_FILE), "its id").unwrap();
            }
            claimed(dir, owner).unwrap();
            claimed(dir, owner).unwrap();
            for other in ["voter/a", "voter/b", "replica/a", "replica/b", "edge/a"] {
                if other != owner {
                    let refused = claimed(dir, other).unwrap_err();
                    let named = format!("belongs to spiffe://prod/{owner}, this node is spiffe://prod/{other}");
                    assert!(refused.contains(&named), "{refused}");
                }
            }
            assert!(claim(dir, &format!("spiffe://test/{owner}").parse().unwrap()).is_err(), "another cluster's");
        }
    }

    #[test]
    fn a_directory_without_an_owner_file_is_recognised_by_its_contents() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        fs::write(dir.join(ASSIGNMENT_FILE), "its id").unwrap();
        assert!(claimed(dir, "replica/a").unwrap_err().contains("belongs to a voter"));
        fs::remove_file(dir.join(ASSIGNMENT_FILE)).unwrap();
        fs::create_dir(dir.join("state")).unwrap();
        fs::write(dir.join("state").join(CURRENT_FILE), "state-00000000000000000000").unwrap();
        assert!(claimed(dir, "voter/a").unwrap_err().contains("holds a store, but no file `node`"));
        claimed(dir, "replica/a").unwrap();
    }

    #[test]
    fn a_voter_that_lost_its_id_does_not_wait_for_another_on_its_old_store() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        fs::write(dir.join(ASSIGNMENT_FILE), "its id").unwrap();
        fs::create_dir(dir.join("state")).unwrap();
        fs::write(dir.join("state").join(CURRENT_FILE), "state-00000000000000000000").unwrap();
        claimed(dir, "voter/a").unwrap();
        fs::remove_file(dir.join(ASSIGNMENT_FILE)).unwrap();
        assert!(claimed(dir, "voter/a").unwrap_err().contains("holds a store, but no file `node`"));
    }

    #[test]
    fn the_directory_of_a_voter_without_an_id_is_still_unclaimed() {
        let directory = tempfile::tempdir().unwrap();
        claimed(directory.path(), "voter/a").unwrap();
        // The state after an interrupted assignment.
        fs::create_dir(directory.path().join("log")).unwrap();
        claimed(directory.path(), "voter/b").unwrap();
        claimed(directory.path(), "replica/a").unwrap();
    }

    #[test]
    fn a_damaged_name_is_explained() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(OWNER_FILE);
        for damaged in [&b""[..], b"\0\0\0", b"1 spiffe://prod/router/a\n", b"2 spiffe://prod/replica/a\n", b"\xff"] {
            fs::write(&path, damaged).unwrap();
            let refused = claimed(directory.path(), "replica/a").unwrap_err();
            assert!(refused.contains(path.to_str().unwrap()) && refused.contains("delete the file"), "{refused}");
        }
        fs::remove_file(path).unwrap();
        claimed(directory.path(), "replica/a").unwrap();
    }
}
