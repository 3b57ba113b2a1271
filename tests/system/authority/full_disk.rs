//! A full disk under the audit log: nothing is changed, every caller gets an error, and the authority continues by
//! itself.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::fixture::Fixture;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::http;
use cinnabar_harness::process::skipped;

/// Enough space for the keys and some pages of the log.
const SIZE: &str = "256k";
/// More actions than fit into the last page of the log, which is already on the disk.
const ACTIONS_MAX: usize = 40;
/// Maximum time until the authority notices that the disk is full, or has space again.
const NOTICED_MAX: Duration = Duration::from_secs(60);

/// Moves a directory's files to a small disk, which replaces the directory.
fn move_to_small_disk(directory: &Path) -> Result<Disk, String> {
    let aside = directory.with_extension("aside");
    fs::rename(directory, &aside).unwrap();
    let disk = Disk::mount(directory, SIZE)?;
    for entry in fs::read_dir(&aside).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), directory.join(entry.file_name())).unwrap();
    }
    Ok(disk)
}

#[test]
fn a_full_disk_refuses_changes_until_space_is_freed() {
    let mut fixture = Fixture::prepared(Cluster::running(1, 71));
    let disk = match move_to_small_disk(&fixture.directory.join("data/serve")) {
        Ok(disk) => disk,
        Err(why) => return skipped(why),
    };
    fixture.start();
    let add = |n: usize| {
        let (id, domain) = (format!("z{n}"), format!("z{n}.example"));
        fixture.operate(&["zone", "add", &id, "--domain", &domain])
    };
    add(0).unwrap();
    let filler = disk.fill();
    let refused = (1..ACTIONS_MAX).find_map(|n| add(n).err()).expect("the disk is full");
    assert!(refused.stderr.contains("The audit log cannot be written, so nothing was changed"), "{refused:?}");
    // The log's last page may still have room for the short line with which it resumes, but not for an action.
    let failing = || http::metric(&fixture.ask("/metrics").body, "cinnabar_authority_audit_log_failing");
    eventually(NOTICED_MAX, "the metric says so", || {
        add(ACTIONS_MAX).unwrap_err();
        (failing() == Some(1.0)).then_some(())
    });
    let ready = fixture.ask("/readyz?verbose");
    assert!(ready.status == 503 && ready.body.contains("[-]audit_log No space left on device"), "{}", ready.body);
    let status = fixture.command(&["status"]).unwrap();
    assert!(status["audit_log"].as_str().unwrap().contains("No space left"), "{status}");

    let before = fixture.pid();
    fs::remove_file(filler).unwrap();
    eventually(NOTICED_MAX, "the authority is ready again", || (fixture.ask("/readyz").status == 200).then_some(()));
    add(ACTIONS_MAX).unwrap();
    assert_eq!(fixture.pid(), before);
    fixture.command(&["audit-verify"]).unwrap();
    let log = fs::read_to_string(fixture.directory.join("data/serve/audit.log")).unwrap();
    assert!(log.contains("resume after a failed write"), "{log}");
}
