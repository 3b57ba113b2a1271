//! The files in `deploy/` for Prometheus and Grafana: alerts fire when they should, and only existing metrics are used.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use cinnabar_harness::process::skipped;

use super::{page, root, rows};

/// Every file below `deploy/` with its text.
fn files() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut directories = vec![root().join("deploy")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path)
            } else {
                found.push((path.clone(), fs::read_to_string(path).unwrap()))
            }
        }
    }
    assert!(!found.is_empty());
    found
}

#[test]
fn alerts_and_dashboards_name_metrics_that_exist() {
    let page = page("metrics.md");
    // A name may be in several sections.
    let known: BTreeSet<&str> = page.split("\n## ").flat_map(|section| rows(section).into_keys()).collect();
    for (path, text) in files() {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for word in words.filter(|word| word.starts_with("cinnabar_") || word.starts_with("process_")) {
            let of_histogram = ["_bucket", "_count", "_sum"].iter().find_map(|end| word.strip_suffix(end));
            let is_known = known.contains(word) || of_histogram.is_some_and(|name| known.contains(name));
            assert!(is_known, "{}: docs/metrics.md has no {word}", path.display());
        }
    }
}

#[test]
fn systemd_understands_every_unit() {
    let directory = tempfile::tempdir().unwrap();
    let mut units = Vec::new();
    for (path, text) in
        files().into_iter().filter(|(path, _)| path.extension().is_some_and(|ending| ending == "service"))
    {
        let is_watched = ["Type=notify\n", "WatchdogSec="].iter().all(|line| text.contains(line));
        assert!(text.contains("LimitCORE=0\n") && (is_watched || text.contains("Type=oneshot\n")));
        let unit = directory.path().join(path.file_name().unwrap());
        // The check of a unit fails if its program is not installed.
        let text = text.replace("=/usr/bin/cinnabar", "=/bin/true cinnabar");
        fs::write(&unit, text).unwrap();
        units.push(unit);
    }
    assert_eq!(units.len(), 8);
    match Command::new("systemd-analyze").arg("verify").args(&units).output() {
        Ok(verified) => {
            let output = String::from_utf8_lossy(&verified.stderr).into_owned();
            assert!(verified.status.success() && !output.contains("cinnabar"), "{output}");
        }
        Err(_) => skipped("systemd-analyze is not here"),
    }
}

#[test]
fn alerts_fire_when_they_should() {
    let path = root().join("deploy/prometheus/rules.test.yml");
    match Command::new("promtool").args(["test", "rules"]).arg(&path).output() {
        Ok(tested) => assert!(tested.status.success(), "{}", String::from_utf8_lossy(&tested.stderr)),
        Err(_) => skipped("promtool is not here"),
    }
}
