//! A full disk under the audit log: nothing is changed, every caller gets an error, and the authority continues by
//! itself.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::rig::Rig;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::http;
use cinnabar_harness::process::skipped;

/// Enough space for the keys and some pages of the log.
const SIZE: &str = "256k";
/// More acts than fit into the last page of the log, which is already on the disk.
const ACTS_MAX: usize = 40;
/// Maximum time until the authority notices that the disk is full, or has space again.
const NOTICED_MAX: Duration = Duration::from_secs(60);

/// Moves a folder's files to a small disk, which replaces the folder.
fn move_to_small_disk(folder: &Path) -> Result<Disk, String> {
    let aside = folder.with_extension("aside");
    fs::rename(folder, &aside).unwrap();
    let disk = Disk::mount(folder, SIZE)?;
    for entry in fs::read_dir(&aside).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), folder.join(entry.file_name())).unwrap();
    }
    Ok(disk)
}

#[test]
fn a_full_disk_refuses_changes_until_space_is_freed() {
    let mut rig = Rig::prepared(Cluster::running(1, 71));
    let disk = match move_to_small_disk(&rig.folder.join("data/serve")) {
        Ok(disk) => disk,
        Err(why) => return skipped(why),
    };
    rig.start();
    let add = |n: usize| {
        let (id, domain) = (format!("z{n}"), format!("z{n}.example"));
        rig.operate(&["zone", "add", &id, "--domain", &domain])
    };
    add(0).unwrap();
    let filler = disk.fill();
    let refused = (1..ACTS_MAX).find_map(|n| add(n).err()).expect("the disk is full");
    assert!(refused.told.contains("The audit log cannot be written, so nothing was changed"), "{refused:?}");
    let ready = rig.ask("/readyz?verbose");
    assert!(ready.status == 503 && ready.body.contains("[-]audit_log No space left on device"), "{}", ready.body);
    let status = rig.command(&["status"]).unwrap();
    assert!(status["audit_log"].as_str().unwrap().contains("No space left"), "{status}");
    let failing = || http::metric(&rig.ask("/metrics").body, "cinnabar_authority_audit_log_failing");
    eventually(NOTICED_MAX, "the metric says so", || (failing() == Some(1.0)).then_some(()));

    let before = rig.pid();
    fs::remove_file(filler).unwrap();
    eventually(NOTICED_MAX, "the authority is ready again", || (rig.ask("/readyz").status == 200).then_some(()));
    add(ACTS_MAX).unwrap();
    assert_eq!(rig.pid(), before);
    rig.command(&["audit-verify"]).unwrap();
    let log = fs::read_to_string(rig.folder.join("data/serve/audit.log")).unwrap();
    assert!(log.contains("resume after a failed write"), "{log}");
}
