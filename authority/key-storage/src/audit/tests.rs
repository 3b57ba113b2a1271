//! Tests of the audit log under attacks, crashes and concurrent use.

use std::fs;

use cinnabar_runtime::env::SystemClock;

use super::*;

fn cluster() -> ClusterId {
    "prod".parse().unwrap()
}

fn open(path: &Path) -> Result<Audit, AuditError> {
    Audit::open(path, &cluster(), Arc::new(SystemClock))
}

fn entry<'a>(subject: &'a str, details: &'a [(&'static str, &'a str)]) -> Entry<'a> {
    Entry { actor: "spiffe://prod/operator/o1", action: "issue machine key", subject, details }
}

/// Creates a log with `lines` lines in total, and returns its head.
fn log(path: &Path, lines: u64) -> AuditHead {
    let audit = open(path).unwrap();
    for n in 1..lines {
        audit.append(&entry(&format!("machine \"{n}\"\n"), &[("generation", "1")])).unwrap();
    }
    assert_eq!(audit.head().seq, lines);
    audit.head()
}

fn lines(path: &Path) -> Vec<Vec<u8>> {
    fs::read(path).unwrap().split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect()
}

fn first_bad_line(path: &Path, lines: &[Vec<u8>]) -> u64 {
    fs::write(path, lines.concat()).unwrap();
    match verify(path, None) {
        Err(AuditError::Damaged { line, .. }) => line,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn entries_survive_a_reopen_and_the_log_continues() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let head = log(&path, 4);
    let audit = open(&path).unwrap();
    assert_eq!(audit.head(), head);
    let next = audit.append(&entry("machine é", &[("zone", "a"), ("name", "b")])).unwrap();
    assert_eq!(next.seq, 5);
    let expected = Verified { cluster: "prod".to_owned(), first: 1, head: next, cuts: 0, torn_bytes: 0 };
    assert_eq!(verify(&path, Some(&head)).unwrap(), expected);
    let last = lines(&path).pop().unwrap();
    let last: Value = serde_json::from_slice(&last).unwrap();
    assert_eq!((&last["subject"], &last["details"]["name"]), (&Value::from("machine é"), &Value::from("b")));
    assert_eq!(next.to_string().parse::<AuditHead>().unwrap(), next);
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn the_hash_can_be_computed_with_other_tools() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    log(&path, 2);
    let [first, second] = lines(&path).try_into().unwrap();
    let first = String::from_utf8(first).unwrap();
    let (body, rest) = first.split_once(",\"hash\":\"").unwrap();
    let hash = blake3::hash(format!("{body}}}").as_bytes()).to_hex();
    assert_eq!(rest, format!("{hash}\"}}\n"));
    let second: Value = serde_json::from_slice(&second).unwrap();
    assert_eq!(second["previous"].as_str(), Some(hash.as_str()));
}

#[test]
fn a_line_that_is_changed_deleted_moved_or_put_in_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    log(&path, 6);
    let good = lines(&path);
    let changed = |at: usize, change: &dyn Fn(&mut Vec<Vec<u8>>)| {
        let mut lines = good.clone();
        change(&mut lines);
        assert_eq!(first_bad_line(&path, &lines), at as u64 + 1);
        assert!(open(&path).is_err(), "so short a file is checked whole on opening");
    };
    changed(2, &|lines| {
        lines.remove(2);
    });
    changed(3, &|lines| lines.swap(3, 4));
    changed(4, &|lines| {
        let again = lines[3].clone();
        lines.insert(4, again);
    });
    // A rewritten line can have a correct number and hash, but the next line reveals the change.
    changed(4, &|lines| {
        let (_, before) = Line::read(lines[2].strip_suffix(b"\n").unwrap()).unwrap();
        lines[3] = Line::new(&entry("somebody else", &[]), 7, &before).encode().unwrap().0;
    });
    changed(0, &|lines| {
        lines.remove(0);
    });
    changed(2, &|lines| lines[2] = vec![b'x'; LINE_BYTES_MAX + 1]);
    changed(2, &|lines| lines[2] = b"\n".to_vec());
}

#[test]
fn no_byte_of_any_line_can_change() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    log(&path, 3);
    let good = fs::read(&path).unwrap();
    let mut line = 1;
    for at in 0..good.len() - 1 {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        match verify(&path, None) {
            Err(AuditError::Damaged { line: found, .. }) => assert_eq!(found, line, "byte {at}"),
            other => panic!("byte {at}: {other:?}"),
        }
        line += u64::from(good[at] == b'\n');
    }
}

#[test]
fn a_truncated_or_rewritten_log_is_detected_with_an_external_head() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let head = log(&path, 5);
    let good = lines(&path);
    fs::write(&path, good[..4].concat()).unwrap();
    assert_eq!(verify(&path, None).unwrap().head.seq, 4, "alone it cannot show");
    assert!(matches!(verify(&path, Some(&head)), Err(AuditError::Anchor { .. })));
    fs::remove_file(&path).unwrap();
    log(&path, 9);
    assert!(matches!(verify(&path, Some(&head)), Err(AuditError::Anchor { .. })));
}

#[test]
fn a_torn_last_line_is_cut_and_the_cut_is_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let head = log(&path, 3);
    let good = fs::read(&path).unwrap();
    let last = lines(&path).pop().unwrap();
    // Shorter than the line about the cut, longer, zeros after a power cut, and a line that lacks only its line end.
    let many_zeros = [&last[..100], &[0; 5 * LINE_BYTES_MAX]].concat();
    for torn in [b"{".to_vec(), vec![b'x'; 2000], vec![0; 4096], many_zeros, last[..last.len() - 1].to_vec()] {
        fs::write(&path, [&good[..], &torn].concat()).unwrap();
        assert_eq!(verify(&path, Some(&head)).unwrap().torn_bytes, torn.len() as u64);
        let audit = open(&path).unwrap();
        assert_eq!(audit.head().seq, 4);
        let found = verify(&path, Some(&head)).unwrap();
        assert_eq!((found.head, found.cuts, found.torn_bytes), (audit.head(), 1, 0));
        assert!(fs::read(&path).unwrap().starts_with(&good));
        let cut: Value = serde_json::from_slice(&lines(&path).pop().unwrap()).unwrap();
        assert_eq!(cut["details"]["torn_bytes"], Value::from(torn.len().to_string()));
    }
    // A crash after that line was written, and before the rest after it was cut off.
    let cut = lines(&path).pop().unwrap();
    fs::write(&path, [&good[..], &cut, b"xxxxxxxx"].concat()).unwrap();
    assert_eq!(open(&path).unwrap().head().seq, 5);
    assert_eq!(verify(&path, Some(&head)).unwrap().cuts, 2);
}

#[test]
fn a_power_cut_costs_no_line_that_was_synced_and_none_that_is_whole() {
    const PAGE: usize = 4096;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let head = log(&path, 3);
    let synced = fs::read(&path).unwrap();
    // An entry of many lines that is not synced yet.
    let long = "d".repeat(DETAILS_BYTES_MAX);
    open(&path).unwrap().append(&entry("x", &[("long", &long)])).unwrap();
    let whole = fs::read(&path).unwrap();
    for gap in (synced.len()..whole.len()).step_by(PAGE) {
        // One page did not reach the disk, or none from there on.
        for end in [(gap + PAGE).min(whole.len()), whole.len()] {
            let mut left = whole.clone();
            left[gap..end].fill(0);
            fs::write(&path, &left).unwrap();
            let audit = open(&path).unwrap();
            let (kept, torn) = left.split_at(left[..gap].iter().rposition(|byte| *byte == b'\n').unwrap() + 1);
            assert!(fs::read(&path).unwrap().starts_with(kept), "{gap} {end}");
            let found = verify(&path, Some(&head)).unwrap();
            assert_eq!((found.head, found.cuts, found.torn_bytes), (audit.head(), 1, 0));
            let cut: Value = serde_json::from_slice(&lines(&path).pop().unwrap()).unwrap();
            assert_eq!(cut["details"]["torn_bytes"], Value::from(torn.len().to_string()));
            // Lines after the gap do not follow any line, and are kept in a separate file.
            let aside = cut["details"]["kept_in"].as_str().map(|name| directory.path().join(name));
            assert_eq!(aside.is_some(), torn.contains(&b'\n'), "{gap} {end}");
            if let Some(aside) = aside {
                assert_eq!(fs::read(&aside).unwrap(), torn);
                fs::remove_file(aside).unwrap();
            }
        }
    }
    // The power failed again after they were copied, when some or all of them were overwritten.
    let aside = directory.path().join("audit.log.cut-4");
    fs::write(&aside, "lines").unwrap();
    for rest in [&[0; 50_000][..], &[&[0; 50_000][..], &whole[whole.len() - 20_000..]].concat()] {
        fs::write(&path, [&synced[..], rest].concat()).unwrap();
        open(&path).unwrap();
        let cut: Value = serde_json::from_slice(&lines(&path).pop().unwrap()).unwrap();
        assert_eq!(cut["details"]["kept_in"], "audit.log.cut-4");
        assert_eq!(fs::read(&aside).unwrap(), b"lines");
    }
}

#[test]
fn zeros_among_lines_minutes_apart_are_not_treated_as_a_power_cut() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let mut head = log(&path, 1);
    let mut made = lines(&path);
    let begun_ms = SystemClock.unix_ms();
    for minute in 0..9 {
        let (line, next) = Line::new(&entry("x", &[]), begun_ms + minute * 60_000, &head).encode().unwrap();
        made.push(line);
        head = next;
    }
    made[3].fill(0);
    fs::write(&path, made.concat()).unwrap();
    assert!(matches!(open(&path), Err(AuditError::Damaged { .. })), "lines that were synced would be gone");
    fs::write(&path, made[..4].concat()).unwrap();
    assert_eq!(open(&path).unwrap().head().seq, 4, "the cut");
}

#[test]
fn a_log_whose_first_line_was_torn_begins_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    fs::write(&path, "{\"format\":1,\"se").unwrap();
    assert_eq!(open(&path).unwrap().head().seq, 1);
    assert_eq!(verify(&path, None).unwrap().cluster, "prod");
    for foreign in ["a file of somebody else's".to_owned(), "{".repeat(LINE_BYTES_MAX)] {
        fs::write(&path, &foreign).unwrap();
        assert!(matches!(open(&path), Err(AuditError::Damaged { line: 1, .. })));
        assert_eq!(fs::read(&path).unwrap(), foreign.as_bytes());
    }
}

#[test]
fn a_damaged_end_of_a_long_log_is_refused_on_opening() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let long = "d".repeat(LINE_BYTES_MAX - 600);
    let audit = open(&path).unwrap();
    for n in 0..8 {
        audit.append(&entry(&n.to_string(), &[("long", &long)])).unwrap();
    }
    let head = audit.head();
    drop(audit);
    assert_eq!(open(&path).unwrap().head(), head);
    let good = fs::read(&path).unwrap();
    for back in [2, 100, 20_000] {
        let mut bad = good.clone();
        let at = bad.len() - back;
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        assert!(matches!(open(&path), Err(AuditError::Damaged { .. })), "{back} bytes before the end");
    }
    let mut lines: Vec<_> = good.split_inclusive(|byte| *byte == b'\n').collect();
    lines.remove(7);
    fs::write(&path, lines.concat()).unwrap();
    assert!(matches!(open(&path), Err(AuditError::Damaged { line: 9, .. })));
    fs::write(&path, [&good[..], &vec![b'x'; LINE_BYTES_MAX]].concat()).unwrap();
    assert!(matches!(open(&path), Err(AuditError::Damaged { .. })), "too long to be one torn line");
}

#[test]
fn opening_a_long_log_checks_its_tail() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let mut head = log(&path, 1);
    let (mut made, long) = (lines(&path), "d".repeat(LINE_BYTES_MAX - 600));
    while made.iter().map(Vec::len).sum::<usize>() as u64 <= ends::TAIL_BYTES + 20 * LINE_BYTES_MAX as u64 {
        let (line, next) = Line::new(&entry("x", &[("long", &long)]), 7, &head).encode().unwrap();
        made.push(line);
        head = next;
    }
    fs::write(&path, made.concat()).unwrap();
    assert_eq!(open(&path).unwrap().head(), head);
    let removed = made.len() - 10;
    made.remove(removed);
    fs::write(&path, made.concat()).unwrap();
    let refused = open(&path).unwrap_err();
    assert!(matches!(refused, AuditError::Damaged { line, .. } if line == removed as u64 + 2), "{refused}");
}

#[test]
fn two_processes_and_two_clusters_do_not_share_a_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = open(&path).unwrap();
    assert!(matches!(open(&path), Err(AuditError::Locked { .. })));
    drop(audit);
    let other = Audit::open(&path, &"test".parse().unwrap(), Arc::new(SystemClock)).unwrap_err();
    assert!(matches!(other, AuditError::ForeignCluster { .. }), "{other}");
    open(&path).unwrap();
}

/// Replaces the log's file with another; returns the log's.
fn exchange(audit: &Audit, file: File) -> File {
    let before = std::mem::replace(&mut audit.inner.lock().file, Arc::new(file));
    Arc::into_inner(before).expect("nothing is synced")
}

#[test]
fn after_a_failed_write_the_log_continues_and_records_the_failure() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = open(&path).unwrap();
    let head = audit.head();
    let good = exchange(&audit, File::options().read(true).write(true).open("/dev/full").unwrap());
    let long = "d".repeat(3 * LINE_BYTES_MAX);
    for _ in 0..2 {
        let refused = audit.append(&entry("x", &[("long", &long)])).unwrap_err();
        assert!(matches!(refused, AuditError::File { .. }), "{refused}");
        assert!(matches!(audit.recover(), Err(AuditError::File { .. })));
        assert!(audit.failing().unwrap().contains("No space left"));
    }
    assert_eq!(audit.head(), head);
    // A part of the entry had reached the disk and could not be cut off.
    good.write_all_at(&vec![b'x'; 5_000], good.metadata().unwrap().len()).unwrap();
    exchange(&audit, good);
    audit.recover().unwrap();
    assert_eq!(audit.failing(), None);
    let next = audit.append(&entry("x", &[])).unwrap();
    let found = verify(&path, Some(&head)).unwrap();
    assert_eq!((found.head, found.torn_bytes, next.seq), (next, 0, head.seq + 2));
    let resumed: Value = serde_json::from_slice(&lines(&path)[1]).unwrap();
    assert_eq!(resumed["action"], "resume after a failed write");
    assert!(resumed["details"]["problem"].as_str().unwrap().contains("No space left"));
    audit.recover().unwrap();
    assert_eq!(audit.head(), next, "nothing to say");

    // An action that comes before `recover` reports the failure, too.
    let good = exchange(&audit, File::options().read(true).write(true).open("/dev/full").unwrap());
    audit.append(&entry("x", &[])).unwrap_err();
    exchange(&audit, good);
    assert_eq!(audit.append(&entry("x", &[])).unwrap().seq, next.seq + 2);
    let resumed: Value = serde_json::from_slice(&lines(&path)[3]).unwrap();
    assert_eq!(resumed["action"], "resume after a failed write");
}

#[test]
fn after_a_failed_sync_the_process_must_end() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(&directory.path().join("audit.log")).unwrap();
    let head = audit.head();
    // This file accepts every byte and cannot be synced.
    exchange(&audit, File::options().write(true).open("/dev/null").unwrap());
    assert!(matches!(audit.append(&entry("x", &[])), Err(AuditError::Sync { .. })));
    assert_eq!(audit.head(), head);
}

#[test]
fn an_entry_past_a_bound_is_refused_and_the_log_goes_on() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(&directory.path().join("audit.log")).unwrap();
    let (word, subject) = ("w".repeat(WORD_BYTES_MAX + 1), "s".repeat(SUBJECT_BYTES_MAX + 1));
    let long = "d".repeat(DETAILS_BYTES_MAX + 1);
    let many = vec![("n", "v"); DETAILS_MAX + 1];
    let good = entry("s", &[]);
    for bad in [
        Entry { actor: "", ..good },
        Entry { actor: &word, ..good },
        Entry { action: "", ..good },
        Entry { action: &word, ..good },
        Entry { subject: &subject, ..good },
        Entry { details: &[("a", "1"), ("a", "2")], ..good },
        Entry { details: &many, ..good },
        Entry { details: &[("a", &long)], ..good },
    ] {
        assert!(matches!(audit.append(&bad), Err(AuditError::Entry { .. })), "{bad:?}");
    }
    assert_eq!(audit.append(&good).unwrap().seq, 2);
}

#[test]
fn a_long_entry_continues_on_the_next_lines() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = open(&path).unwrap();
    let plain: String = (0..4_000).map(|n| format!("{n:04}.example ")).collect();
    // Texts that are larger in JSON than in memory: six times, twice, and characters of several bytes.
    let odd = "\u{1}".repeat(LINE_BYTES_MAX) + &"\"\\é€𝄞".repeat(1_000);
    let word = "\u{1}".repeat(WORD_BYTES_MAX);
    let subject = "\u{1}".repeat(SUBJECT_BYTES_MAX);
    let details = [("domains", plain.as_str()), ("empty", ""), ("odd", odd.as_str()), ("last", "end")];
    audit.append(&Entry { actor: &word, action: &word, subject: &subject, details: &details }).unwrap();
    let next = audit.append(&entry("another", &[])).unwrap();
    assert_eq!(verify(&path, None).unwrap().head, next);
    let logged: Vec<Value> = lines(&path)[1..].iter().map(|line| serde_json::from_slice(line).unwrap()).collect();
    let (another, parts) = logged.split_last().unwrap();
    assert_eq!(another["details"], serde_json::json!({}), "a short entry has no parts");
    assert!(parts.len() > 8, "{}", parts.len());
    for (n, part) in parts.iter().enumerate() {
        assert_eq!(part["details"]["part"], format!("{} of {}", n + 1, parts.len()));
        assert_eq!(part["subject"].as_str(), Some(subject.as_str()));
    }
    for (name, text) in details {
        let found = parts.iter().filter_map(|part| part["details"][name].as_str());
        assert!(found.collect::<String>() == text, "{name}");
    }
}

#[test]
fn appenders_take_turns() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = open(&path).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let audit = &audit;
            scope.spawn(move || {
                for n in 0..10 {
                    audit.append(&entry(&format!("{thread} {n}"), &[])).unwrap();
                }
            });
        }
    });
    assert_eq!(audit.head().seq, 41);
    assert_eq!(verify(&path, Some(&audit.head())).unwrap().head, audit.head());
}

#[test]
fn entries_that_wait_for_a_sync_share_the_next_one() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(&directory.path().join("audit.log")).unwrap();
    std::thread::scope(|scope| {
        let turn = audit.syncing.lock();
        let appended: Vec<_> = (0..4).map(|_| scope.spawn(|| audit.append(&entry("x", &[])).unwrap().seq)).collect();
        while audit.inner.lock().written.head.seq < 5 {
            std::thread::yield_now();
        }
        // None of the entries counts yet.
        assert!(audit.head().seq == 1 && appended.iter().all(|thread| !thread.is_finished()));
        drop(turn);
        let mut seqs: Vec<_> = appended.into_iter().map(|thread| thread.join().unwrap()).collect();
        seqs.sort_unstable();
        assert_eq!(seqs, [2, 3, 4, 5]);
    });
    assert_eq!(verify(audit.path(), None).unwrap().head, audit.head());
}

#[test]
fn a_failed_sync_refuses_every_entry_that_was_written_before_it() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(&directory.path().join("audit.log")).unwrap();
    let good = exchange(&audit, File::options().write(true).open("/dev/null").unwrap());
    std::thread::scope(|scope| {
        let turn = audit.syncing.lock();
        let appended: Vec<_> = (0..3).map(|_| scope.spawn(|| audit.append(&entry("x", &[])))).collect();
        while audit.inner.lock().written.head.seq < 4 {
            std::thread::yield_now();
        }
        drop(turn);
        for thread in appended {
            assert!(matches!(thread.join().unwrap(), Err(AuditError::Sync { .. })));
        }
    });
    exchange(&audit, good);
    assert_eq!(audit.append(&entry("x", &[])).unwrap().seq, 3, "after the line that says so");
    assert_eq!(verify(audit.path(), None).unwrap().head, audit.head());
}

/// Opens a log whose segments are closed after every `bytes`.
fn open_segmented(path: &Path, bytes: u64) -> Audit {
    let audit = open(path).unwrap();
    audit.configure(AuditConfig { segment_size: cinnabar_runtime::config::Bytes(bytes), ..AuditConfig::default() });
    audit
}

#[test]
fn old_segments_can_be_archived_and_a_missing_one_in_the_middle_is_found() {
    let (directory, archive) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = directory.path().join("audit.log");
    let audit = open_segmented(&path, 1);
    let heads: Vec<_> = (0..4).map(|_| audit.append(&entry("x", &[])).unwrap()).collect();
    let closed = segments::before(&path, u64::MAX).unwrap();
    assert_eq!((closed.len(), heads[3].seq), (4, 9));
    assert!(matches!(open(&path), Err(AuditError::Locked { .. })));
    assert_eq!((verify(&path, Some(&heads[0])).unwrap().first, audit.newest().unwrap().len()), (1, 9));
    let archived = |n: usize| archive.path().join(closed[n].file_name().unwrap());
    fs::rename(&closed[1], archived(1)).unwrap();
    assert!(matches!(verify(&path, None), Err(AuditError::Damaged { line: 2, .. })));
    assert!(matches!(audit.newest(), Err(AuditError::Damaged { .. })));
    fs::rename(&closed[0], archived(0)).unwrap();
    // The archive ends with the head at which the rest begins.
    assert_eq!(verify(&archived(1), None).unwrap().head, heads[0]);
    let rest = verify(&path, Some(&heads[0])).unwrap();
    assert_eq!((rest.first, rest.head, audit.newest().unwrap().len()), (4, heads[3], 6));
    drop(audit);
    assert_eq!(open(&path).unwrap().head(), heads[3]);
}

#[test]
fn a_crash_or_an_error_while_a_segment_is_closed_loses_nothing() {
    for has_link in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let (next, closed) = (path.with_extension("log.next"), path.with_extension(format!("log.{:020}", 1)));
        let head = log(&path, 3);
        fs::write(&next, "{").unwrap();
        if has_link {
            fs::hard_link(&path, &closed).unwrap();
        }
        assert_eq!(verify(&path, None).unwrap().head, head);
        let audit = open_segmented(&path, 1);
        assert!(!next.exists() && !closed.exists());
        // No file can be created under this name.
        fs::create_dir(&next).unwrap();
        assert_eq!(audit.append(&entry("x", &[])).unwrap().seq, 4);
        fs::remove_dir(&next).unwrap();
        let head = audit.append(&entry("x", &[])).unwrap();
        assert_eq!((head.seq, lines(&closed).len(), verify(&path, None).unwrap().head), (6, 4, head));
    }
}

#[test]
fn concurrent_entries_stay_chained_across_segments() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open_segmented(&directory.path().join("audit.log"), 1_000);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..4 {
                    audit.append(&entry("x", &[])).unwrap();
                }
            });
        }
    });
    let mut count = 0;
    read_actions(audit.path(), |action| count += usize::from(action.subject == "x")).unwrap();
    assert_eq!(count, 16);
}

#[test]
fn a_machine_has_one_budget_under_both_of_its_names_and_may_use_the_reserve() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(&directory.path().join("audit.log")).unwrap();
    let [machine_budget, reserve] = [1, u64::MAX].map(cinnabar_runtime::config::Bytes);
    audit.configure(AuditConfig { machine_budget, reserve, ..AuditConfig::default() });
    audit.append(&Entry { actor: "spiffe://prod/edge/fra-1", ..entry("x", &[]) }).unwrap();
    assert!(audit.admit("machine fra-1", "issue machine keys").is_err());
    for actor in ["machine fra-2", "authority", "operator eve"] {
        audit.admit(actor, "issue machine keys").unwrap();
    }
}
