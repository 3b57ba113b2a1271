//! Defects that are planted on purpose: a simulator that does not find them protects against nothing.

use std::path::{Path, PathBuf};

use clap::ValueEnum;

use super::disk::Forgetful;
use super::input::Input;

/// A defect. Those of the disk exist in every build, the others in builds with debug assertions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Defect {
    /// A voter's vote is answered before it is on disk.
    VoteNotSynced,
    /// Entries are acknowledged before they are on disk.
    AcknowledgedBeforeSynced,
    /// The manifest refers to values before they are on disk.
    ValuesNotSynced,
    /// The manifest lists a table before the name of its file is on disk.
    TableNameNotSynced,
    /// A merge drops a deletion although an older run still has the record.
    DeletionDropped,
    /// A voter installs a snapshot older than its leader claims, and lacks the entries in between.
    OldSnapshot,
    /// The log is purged although a node is taking a snapshot.
    PurgedUnderSnapshot,
    /// A replica does not compare the chain heads of the entries that it gets.
    ChainNotChecked,
    /// An edge node goes back to an older state of the system's keys.
    LowerGeneration,
    /// An edge node that another one asks for a signature asks a third one.
    SecondHop,
    /// A change is planned with one record index, and its conditions are those of a newer one.
    NewerConditions,
    /// An AND gate gives its first input the whole share.
    AndShare,
    /// New keys are wrapped to policy keys that a revoked machine can open.
    UploadAfterRevocation,
    /// Deleted and replaced certificates are missing in the list of exposed keys.
    FormerNotListed,
    /// Every node serves a rollout as soon as its first stage has begun.
    StageIgnored,
    /// A node without a healthy report counts as healthy.
    SilenceIsHealth,
    /// A record is deleted at the expiry of a write that was replaced.
    RenewedRecordExpires,
    /// A resumed watch of a namespace starts at the node's applied entry, not at its position.
    ResumeSkipsChanges,
    /// A node in cache mode does not compare a fetched value with its hash.
    FetchNotVerified,
}

impl Defect {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::VoteNotSynced => "vote-not-synced",
            Self::AcknowledgedBeforeSynced => "acknowledged-before-synced",
            Self::ValuesNotSynced => "values-not-synced",
            Self::TableNameNotSynced => "table-name-not-synced",
            Self::DeletionDropped => "deletion-dropped",
            Self::OldSnapshot => "old-snapshot",
            Self::PurgedUnderSnapshot => "purged-under-snapshot",
            Self::ChainNotChecked => "chain-not-checked",
            Self::LowerGeneration => "lower-generation",
            Self::SecondHop => "second-hop",
            Self::NewerConditions => "newer-conditions",
            Self::AndShare => "and-share",
            Self::UploadAfterRevocation => "upload-after-revocation",
            Self::FormerNotListed => "former-not-listed",
            Self::StageIgnored => "stage-ignored",
            Self::SilenceIsHealth => "silence-is-health",
            Self::RenewedRecordExpires => "renewed-record-expires",
            Self::ResumeSkipsChanges => "resume-skips-changes",
            Self::FetchNotVerified => "fetch-not-verified",
        }
    }

    /// Does the defect need an authority and edge nodes?
    pub fn is_of_services(self) -> bool {
        matches!(
            self,
            Self::LowerGeneration
                | Self::SecondHop
                | Self::NewerConditions
                | Self::AndShare
                | Self::UploadAfterRevocation
                | Self::FormerNotListed
        )
    }

    /// Does the defect need the users of namespaces? Without their records, nearly every merge includes the oldest run.
    pub fn is_of_namespaces(self) -> bool {
        matches!(
            self,
            Self::DeletionDropped
                | Self::StageIgnored
                | Self::SilenceIsHealth
                | Self::RenewedRecordExpires
                | Self::ResumeSkipsChanges
        )
    }

    /// The file for a history that shows the defect.
    pub fn kept_path(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("kept/planted/{}.json", self.name()))
    }

    /// The history in that file; `None` if there is no such file.
    ///
    /// # Errors
    /// If the file is not a history.
    pub fn kept_history(self) -> anyhow::Result<Option<Input>> {
        let path = self.kept_path();
        path.exists().then(|| Input::read(&path)).transpose()
    }

    /// Activates a defect whose code does not check which defect is planted.
    pub fn plant(self) {
        #[cfg(debug_assertions)]
        if self == Self::AndShare {
            cinnabar_abe::danger::Defect::AndShare.plant();
        }
    }

    /// Does this build contain the defect?
    pub fn can_be_planted(self) -> bool {
        cfg!(debug_assertions) || self.forgetful().is_some()
    }

    /// Files whose syncs do nothing.
    pub fn forgetful(self) -> Option<Forgetful> {
        match self {
            Self::VoteNotSynced => Some(|path| path.file_name().is_some_and(|name| name == "vote.new")),
            Self::AcknowledgedBeforeSynced => Some(|path| path.extension().is_some_and(|end| end == "log")),
            Self::ValuesNotSynced => Some(|path| path.extension().is_some_and(|end| end == "values")),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_the_command_line() {
        for defect in Defect::value_variants() {
            assert_eq!(defect.to_possible_value().unwrap().get_name(), defect.name());
        }
    }

    #[test]
    fn kept_histories_can_be_read() {
        for defect in Defect::value_variants() {
            defect.kept_history().unwrap();
        }
        assert!(Defect::OldSnapshot.kept_path().exists(), "random histories do not reach this defect");
    }
}
