//! Tests of the files on disk, of the recipients of each secret, and of the time for which keys are open.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use cinnabar_abe::Attributes;
use cinnabar_abe::seal::{OperatorSecretKey, PassphraseCost, seal_and_keep};
use cinnabar_key_storage::directory::UNSEAL_USUAL;
use cinnabar_runtime::env::{SystemClock, SystemRng};

use super::*;

/// A clock that can be set ahead of the runtime's, in milliseconds.
#[derive(Default)]
struct Ahead(AtomicU64);

impl Clock for Ahead {
    fn now(&self) -> tokio::time::Instant {
        SystemClock.now() + Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        SystemClock.unix_ms()
    }
}

const DAY_MS: u64 = 24 * 3600 * 1000;

fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock)
}

fn operator() -> OperatorSecretKey {
    OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap())
}

fn to(keys: &[&OperatorSecretKey]) -> Vec<Recipient<'static>> {
    keys.iter().map(|key| Recipient::Operator(key.public_key())).collect()
}

/// Makes a system with one operator each for CA, records and system keys.
fn init(directory: &Path, keys: &[OperatorSecretKey; 3]) -> Result<NewKeyStorage, KeyStorageError> {
    let [ca, records, system] = keys.each_ref().map(|key| to(&[key]));
    let new = NewSystem {
        cluster: &"prod".parse().unwrap(),
        mode: Mode::Production,
        ca_source: CaSource::New(Validity::days(10, 20_000 * DAY_MS)),
        ca: &ca,
        records: &records,
        system: &system,
    };
    KeyStorage::init(directory, &new, &SystemRng, clock())
}

/// A system of three operators, and the path of its issuer's directory.
fn made() -> (tempfile::TempDir, PathBuf, [OperatorSecretKey; 3], NewKeyStorage) {
    let outer = tempfile::tempdir().unwrap();
    let directory = outer.path().join("key-storage");
    let keys = std::array::from_fn(|_| operator());
    let fresh = init(&directory, &keys).unwrap();
    (outer, directory.join("issuer"), keys, fresh)
}

/// The directory of `serve`, next to the issuer's.
fn serve(issuer: &Path) -> KeyDirectory {
    KeyDirectory::open(&issuer.with_file_name("serve")).unwrap()
}

fn names(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

#[test]
fn each_secret_opens_for_its_own_recipients_only() {
    let (_outer, directory, [ca, records, system], fresh) = made();
    let key_storage = KeyStorage::open(&directory, clock()).unwrap();
    assert_eq!((key_storage.cluster().as_str(), key_storage.mode()), ("prod", Mode::Production));
    assert_eq!(key_storage.record_verifying_key(), fresh.records.verifying_key());
    assert_eq!(key_storage.ca_certificate_pem().unwrap(), fresh.ca.certificate_pem());
    assert_eq!(key_storage.system_public(Generation::FIRST).unwrap().to_bytes(), fresh.system_public.to_bytes());
    assert_eq!(serve(&directory).records(Opener::Operator(&records)).unwrap(), fresh.records);
    let opened = key_storage.ca(Opener::Operator(&ca)).unwrap();
    let identity = "spiffe://prod/edge/e1".parse().unwrap();
    opened.issue(&identity, &[], Validity::hours(1, 20_000 * DAY_MS), &SystemRng).unwrap();
    for wrong in [&records, &system, &operator()] {
        assert!(matches!(key_storage.ca(Opener::Operator(wrong)), Err(KeyStorageError::Rejected { .. })));
    }
    for wrong in [&ca, &system] {
        assert!(matches!(serve(&directory).records(Opener::Operator(wrong)), Err(KeyStorageError::Rejected { .. })));
    }
    let info = key_storage.recipients(Secret::System(Generation::FIRST)).unwrap();
    assert_eq!(info, [RecipientInfo::Operator(system.public_key())]);
}

#[test]
fn the_directory_is_private_and_holds_no_secret_in_clear() {
    let (_outer, directory, [ca, ..], fresh) = made();
    let serve = directory.with_file_name("serve");
    assert_eq!(names(&directory), ["ca.pem", "ca.sealed", "public.json", "system.1.public", "system.1.sealed"]);
    assert_eq!(names(&serve), ["ca.pem", "public.json", "records.sealed", "system.1.public"]);
    for directory in [&directory, &serve] {
        assert_eq!(fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o700);
    }
    let key_pem = fresh.key_storage.ca(Opener::Operator(&ca)).unwrap().key_pem();
    let seed = fresh.records.to_bytes();
    for entry in [&directory, &serve].into_iter().flat_map(|directory| fs::read_dir(directory).unwrap()) {
        let path = entry.unwrap().path();
        let name = path.display().to_string();
        let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, if name.ends_with(".sealed") { 0o600 } else { 0o644 }, "{name}");
        let bytes = fs::read(&path).unwrap();
        for secret in [&seed.expose()[..16], &key_pem.as_bytes()[60..90], b"PRIVATE KEY"] {
            assert!(!bytes.windows(secret.len()).any(|window| window == secret), "{name}");
        }
    }
}

#[test]
fn init_writes_over_nothing_and_leaves_nothing_behind() {
    let (outer, directory, keys, fresh) = made();
    let before: Vec<_> = names(&directory).iter().map(|name| fs::read(directory.join(name)).unwrap()).collect();
    let both = directory.parent().unwrap();
    assert!(matches!(init(both, &keys), Err(KeyStorageError::AlreadyThere { .. })));
    let file = outer.path().join("file");
    fs::write(&file, "x").unwrap();
    assert!(matches!(init(&file, &keys), Err(KeyStorageError::AlreadyThere { .. })));
    // Another process made the directory after the first check: the last step detects it.
    let public = fresh.key_storage.files.read_public().unwrap();
    let late = Directory::create(both, &public, "", &[], &[]).unwrap_err();
    assert!(matches!(late, KeyStorageError::AlreadyThere { .. }), "{late}");
    let no_recipients = NewSystem {
        cluster: &"prod".parse().unwrap(),
        mode: Mode::Demo,
        ca_source: CaSource::New(Validity::days(10, 20_000 * DAY_MS)),
        ca: &to(&[&keys[0]]),
        records: &to(&[&keys[1]]),
        system: &[],
    };
    let refused = KeyStorage::init(&outer.path().join("new"), &no_recipients, &SystemRng, clock()).unwrap_err();
    assert!(matches!(refused, KeyStorageError::Crypto(_)), "{refused}");
    assert!(matches!(init(&outer.path().join("no/where"), &keys), Err(KeyStorageError::File { .. })));
    assert_eq!(names(outer.path()), ["file", "key-storage"]);
    let after: Vec<_> = names(&directory).iter().map(|name| fs::read(directory.join(name)).unwrap()).collect();
    assert_eq!(before, after);
    let empty = outer.path().join("empty");
    fs::create_dir(&empty).unwrap();
    init(&empty, &keys).unwrap();
    assert_eq!(fs::metadata(&empty).unwrap().permissions().mode() & 0o777, 0o711);
}

#[test]
fn files_that_are_exchanged_or_changed_are_refused() {
    let (_outer, directory, keys, _) = made();
    let (_other_outer, other, _, _) = made();
    // Both processes read their files with the same code, so one directory with all of them serves.
    fs::copy(directory.with_file_name("serve").join("records.sealed"), directory.join("records.sealed")).unwrap();
    let path = |name: &str| directory.join(name);
    let open = || KeyStorage::open(&directory, clock());
    let with = |name: &str, bytes: &[u8], check: &dyn Fn()| {
        let before = fs::read(path(name)).unwrap();
        fs::write(path(name), bytes).unwrap();
        check();
        fs::write(path(name), before).unwrap();
    };
    let damaged = |result: Result<(), KeyStorageError>| {
        assert!(matches!(result, Err(KeyStorageError::Damaged { .. })), "{result:?}");
    };
    let [ca, records, _] = keys.each_ref().map(Opener::Operator);

    // The file of one secret in the place of another, also if the same person can open both.
    with("records.sealed", &fs::read(path("ca.sealed")).unwrap(), &|| {
        damaged(open().unwrap().records(ca).map(drop));
    });
    with("records.sealed", b"CINNASEL", &|| damaged(open().unwrap().records(records).map(drop)));
    // Public files that were changed or belong to another system.
    let text = fs::read_to_string(path("public.json")).unwrap();
    for (from, to) in [("production", "demo"), ("\"prod\"", "\"test\""), ("\"format\": 1", "\"format\": 2")] {
        assert!(text.contains(from));
        with("public.json", text.replace(from, to).as_bytes(), &|| damaged(open().map(drop)));
    }
    with("public.json", &fs::read(other.join("public.json")).unwrap(), &|| {
        damaged(open().unwrap().records(records).map(drop));
        damaged(open().unwrap().system_public(Generation::FIRST).map(drop));
    });
    with("system.1.public", &fs::read(other.join("system.1.public")).unwrap(), &|| {
        damaged(open().unwrap().system_public(Generation::FIRST).map(drop));
    });
    with("ca.pem", &fs::read(other.join("ca.pem")).unwrap(), &|| {
        assert!(matches!(open().unwrap().ca(ca), Err(KeyStorageError::Pki(_))));
    });
    open().unwrap().records(records).unwrap();
}

#[tokio::test(start_paused = true)]
async fn system_keys_are_open_until_their_deadline_and_not_longer() {
    let (_outer, directory, [ca, _, system], fresh) = made();
    let key_storage = KeyStorage::open(&directory, clock()).unwrap();
    let issue = |key_storage: &KeyStorage| {
        let attributes = Attributes::new([("country", "NL")]).unwrap();
        key_storage.with_system_key(Generation::FIRST, |key| {
            key.keygen(&mut generator(&SystemRng).unwrap(), &attributes).unwrap();
        })
    };
    assert_eq!(key_storage.window.remaining(), None);
    assert!(matches!(issue(&key_storage), Err(KeyStorageError::Sealed)));
    for time in [Duration::ZERO, Duration::from_millis(999), UNSEAL_MAX + Duration::from_secs(1), Duration::MAX] {
        let refused = key_storage.unseal(Opener::Operator(&system), time);
        assert!(matches!(refused, Err(KeyStorageError::Window { .. })), "{time:?}");
    }
    let wrong = key_storage.unseal(Opener::Operator(&ca), UNSEAL_USUAL);
    assert!(matches!(wrong, Err(KeyStorageError::Rejected { .. })) && !key_storage.window.holds_keys());

    key_storage.unseal(Opener::Operator(&system), UNSEAL_USUAL).unwrap();
    let generations = Vec::from_iter(key_storage.window.keys().iter().map(|key| key.generation));
    assert_eq!((key_storage.window.remaining(), generations), (Some(UNSEAL_USUAL), vec![Generation::FIRST]));
    issue(&key_storage).unwrap();
    let second = Generation::FIRST.next().unwrap();
    assert!(matches!(key_storage.with_system_key(second, |_| ()), Err(KeyStorageError::NoGeneration(_))));
    tokio::time::sleep(UNSEAL_USUAL - Duration::from_millis(1)).await;
    issue(&key_storage).unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert!(!key_storage.window.holds_keys(), "wiped without anybody asking");
    assert!(matches!(issue(&key_storage), Err(KeyStorageError::Sealed)));

    key_storage.unseal(Opener::Operator(&system), UNSEAL_MAX).unwrap();
    key_storage.reseal();
    assert!(!key_storage.window.holds_keys());
    assert_eq!(key_storage.window.remaining(), None);
    drop(fresh);
}

#[tokio::test(start_paused = true)]
async fn the_newest_deadline_counts() {
    let (_outer, _, [.., system], fresh) = made();
    let key_storage = fresh.key_storage;
    let unseal = |s| key_storage.unseal(Opener::Operator(&system), Duration::from_secs(s)).unwrap();
    unseal(10);
    unseal(100);
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert!(key_storage.window.holds_keys(), "the timer of the first does not close the second");
    unseal(10);
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert!(!key_storage.window.holds_keys());
}

#[tokio::test(start_paused = true)]
async fn generations_are_unsealed_separately_and_resealed_at_their_own_deadlines() {
    let (_outer, _, [.., system], fresh) = made();
    let (key_storage, opener, first) = (fresh.key_storage, Opener::Operator(&system), Generation::FIRST);
    key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
    let (second, _) = key_storage.add_generation(first, first, &SystemRng).unwrap();
    key_storage.reseal();
    let unseal = |only, s| key_storage.unseal_of(Some(only), opener, Duration::from_secs(s));
    let opened = |generation| key_storage.with_system_key(generation, |_| ());
    unseal(second, 100).unwrap();
    assert!(opened(second).is_ok() && matches!(opened(first), Err(KeyStorageError::GenerationSealed(_))));
    let third = second.next().unwrap();
    assert!(matches!(unseal(third, 100), Err(KeyStorageError::NoGeneration(_))));
    unseal(first, 10).unwrap();
    assert!(opened(second).is_ok() && opened(first).is_ok(), "one does not close the other");
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(key_storage.window.keys().len(), 1, "wiped without anybody asking");
    assert!(opened(second).is_ok() && opened(first).is_err());
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(!key_storage.window.holds_keys());
}

#[tokio::test(start_paused = true)]
async fn the_deadline_holds_even_if_the_timer_does_not_fire() {
    let (_outer, directory, [.., system], _) = made();
    let clock = Arc::new(Ahead::default());
    let key_storage = KeyStorage::open(&directory, clock.clone()).unwrap();
    key_storage.unseal(Opener::Operator(&system), Duration::from_secs(5)).unwrap();
    clock.0.store(4_999, Ordering::Relaxed);
    key_storage.with_system_key(Generation::FIRST, |_| ()).unwrap();
    clock.0.store(5_000, Ordering::Relaxed);
    assert!(matches!(key_storage.with_system_key(Generation::FIRST, |_| ()), Err(KeyStorageError::Sealed)));
    assert!(!key_storage.window.holds_keys());
}

#[test]
fn without_a_runtime_nothing_is_opened() {
    let (_outer, _, [.., system], fresh) = made();
    let refused = fresh.key_storage.unseal(Opener::Operator(&system), UNSEAL_USUAL);
    assert!(matches!(refused, Err(KeyStorageError::NoRuntime)));
}

#[tokio::test(start_paused = true)]
async fn generations_come_and_go_and_numbers_are_not_used_again() {
    let (_outer, directory, [ca, _, system], fresh) = made();
    let key_storage = fresh.key_storage;
    let opener = Opener::Operator(&system);
    let add = |last| key_storage.add_generation(last, last, &SystemRng);
    assert!(matches!(add(Generation::FIRST), Err(KeyStorageError::Sealed)));
    key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
    let (second, public) = add(Generation::FIRST).unwrap();
    assert_eq!(key_storage.unsigned_system_public(second).unwrap().to_bytes(), public.to_bytes());
    assert_eq!(key_storage.generations().unwrap(), [Generation::FIRST, second]);
    let recipients = |generation| key_storage.recipients(Secret::System(generation)).unwrap();
    assert_eq!(recipients(second), recipients(Generation::FIRST));
    let bytes = |generation| key_storage.with_system_key(generation, |key| key.to_bytes().expose().to_vec());
    assert_ne!(bytes(Generation::FIRST).unwrap(), bytes(second).unwrap());
    assert!(key_storage.opens(second, &public.to_bytes()) && !key_storage.opens(Generation::FIRST, &public.to_bytes()));
    // The file of one generation in the place of another: the other generation stays sealed.
    let (first_path, second_path) = (directory.join("system.1.sealed"), directory.join("system.2.sealed"));
    let good = fs::read(&second_path).unwrap();
    fs::copy(&first_path, &second_path).unwrap();
    key_storage.reseal();
    key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
    assert!(bytes(Generation::FIRST).is_ok() && matches!(bytes(second), Err(KeyStorageError::GenerationSealed(_))));
    fs::write(&second_path, good).unwrap();
    key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
    assert!(bytes(second).is_ok());

    key_storage.destroy_generation(second).unwrap();
    assert!(bytes(second).is_err() && bytes(Generation::FIRST).is_ok());
    assert!(matches!(key_storage.destroy_generation(second), Err(KeyStorageError::NoGeneration(_))));
    let (third, _) = add(Generation::FIRST).unwrap();
    assert_eq!(third.get(), 3);
    // Another process made the fourth to the sixth.
    let sixth = Generation(NonZeroU32::new(6).unwrap());
    assert!(matches!(add(sixth), Err(KeyStorageError::NoGeneration(_))));

    key_storage.change_recipients(Secret::System(third), opener, &to(&[&ca]), &SystemRng).unwrap();
    assert_eq!(recipients(third), [RecipientInfo::Operator(ca.public_key())]);
    key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
    assert!(bytes(third).is_err() && bytes(Generation::FIRST).is_ok(), "each opens for its own recipients");
}

#[tokio::test(start_paused = true)]
async fn a_generation_is_sealed_to_nobody_whom_a_forged_file_names() {
    let (_outer, directory, [.., system], fresh) = made();
    // Anybody can seal another secret to the operator's key, and add a key as a further recipient.
    let (untrusted, random) = (operator(), &mut generator(&SystemRng).unwrap());
    let (_, secret) = setup(random).unwrap();
    let purpose = Secret::System(Generation::FIRST).to_string();
    let forged = seal(random, &purpose, b"prod", &secret.to_bytes(), &to(&[&system, &untrusted])).unwrap();
    fs::write(directory.join("system.1.sealed"), forged).unwrap();
    fresh.key_storage.unseal(Opener::Operator(&system), UNSEAL_USUAL).unwrap();
    let refused = fresh.key_storage.add_generation(Generation::FIRST, Generation::FIRST, &SystemRng);
    assert!(matches!(refused, Err(KeyStorageError::Damaged { .. })), "{refused:?}");
    assert_eq!(fresh.key_storage.generations().unwrap(), [Generation::FIRST]);
}

#[tokio::test(start_paused = true)]
async fn a_new_generation_opens_with_every_passphrase_of_the_last_one_and_needs_them() {
    let outer = tempfile::tempdir().unwrap();
    let [one, two] = ["correct horse battery", "correct house battery"].map(|text| SecretBytes::new(text.into()));
    let (key, cost) = (operator(), PassphraseCost::LEAST);
    let [first, second] = [&one, &two].map(|passphrase| Recipient::Passphrase { passphrase, cost });
    let new = NewSystem {
        cluster: &"prod".parse().unwrap(),
        mode: Mode::Demo,
        ca_source: CaSource::New(Validity::days(10, 20_000 * DAY_MS)),
        ca: &to(&[&key]),
        records: &to(&[&key]),
        system: &[first, second, Recipient::Operator(key.public_key())],
    };
    let NewKeyStorage { key_storage, .. } =
        KeyStorage::init(&outer.path().join("c"), &new, &SystemRng, clock()).unwrap();
    let add = || key_storage.add_generation(Generation::FIRST, Generation::FIRST, &SystemRng);
    let known = |refused| match refused {
        Err(KeyStorageError::Passphrases { wanted: 2, known, .. }) => known,
        other => panic!("{other:?}"),
    };
    key_storage.unseal(Opener::Operator(&key), UNSEAL_USUAL).unwrap();
    assert_eq!(known(add()), 0);
    for _ in 0..2 {
        key_storage.unseal(Opener::Passphrase(&one), UNSEAL_USUAL).unwrap();
    }
    assert_eq!(known(add()), 1);
    key_storage.unseal(Opener::Passphrase(&two), UNSEAL_USUAL).unwrap();
    let (made, _) = add().unwrap();
    key_storage.reseal();
    let passphrases = |generation| key_storage.window.key(generation).unwrap().passphrases.clone();
    for opener in [Opener::Passphrase(&one), Opener::Passphrase(&two), Opener::Operator(&key)] {
        key_storage.unseal(opener, UNSEAL_USUAL).unwrap();
        key_storage.with_system_key(made, |_| ()).unwrap();
        assert_eq!(passphrases(made), passphrases(Generation::FIRST), "sealed without running Argon2 again");
    }
    // Another command has sealed the key to other recipients meanwhile: the earlier passphrases are not used.
    let only = [Recipient::Passphrase { passphrase: &two, cost }];
    let (purpose, random) = (Secret::System(made).to_string(), &mut generator(&SystemRng).unwrap());
    let secret = key_storage.with_system_key(made, |key| key.to_bytes()).unwrap();
    let sealed = seal(random, &purpose, b"prod", &secret, &only).unwrap();
    fs::write(outer.path().join("c/issuer/system.2.sealed"), sealed).unwrap();
    let refused = key_storage.add_generation(made, made, &SystemRng);
    assert!(matches!(refused, Err(KeyStorageError::Passphrases { known: 0, .. })), "{refused:?}");
}

#[test]
fn a_passphrase_opens_the_files_sealed_to_it() {
    let outer = tempfile::tempdir().unwrap();
    let [right, wrong] = ["correct horse battery", "correct house battery"].map(|text| SecretBytes::new(text.into()));
    let keys = [operator(), operator()];
    let new = NewSystem {
        cluster: &"prod".parse().unwrap(),
        mode: Mode::Demo,
        ca_source: CaSource::New(Validity::days(10, 20_000 * DAY_MS)),
        ca: &to(&[&keys[0]]),
        records: &[Recipient::Passphrase { passphrase: &right, cost: PassphraseCost::LEAST }],
        system: &to(&[&keys[1]]),
    };
    let fresh = KeyStorage::init(&outer.path().join("key-storage"), &new, &SystemRng, clock()).unwrap();
    let serve = serve(&outer.path().join("key-storage/issuer"));
    assert_eq!(serve.records(Opener::Passphrase(&right)).unwrap(), fresh.records);
    let refused = serve.records(Opener::Passphrase(&wrong));
    assert!(matches!(refused, Err(KeyStorageError::Rejected { .. })));
    let refused = fresh.key_storage.ca(Opener::Passphrase(&right));
    assert!(matches!(refused, Err(KeyStorageError::Rejected { .. })), "no passphrase closes that one");
}

#[test]
fn sealing_the_record_key_to_others_brings_back_none_that_was_replaced() {
    let (_outer, directory, [_, records, _], _) = made();
    let (key_storage, opener, carol) = (serve(&directory), Opener::Operator(&records), operator());
    let old = key_storage.records(opener).unwrap();
    // A change of recipients that overlaps with a replacement of the key: the old key is read and sealed before the
    // replacement, which takes the time of a passphrase, and written after it.
    let (purpose, cluster) = (Secret::Records.to_string(), key_storage.cluster().clone());
    let random = &mut generator(&SystemRng).unwrap();
    let late = seal_and_keep(random, &purpose, cluster.as_str().as_bytes(), &old.to_bytes(), &to(&[&carol])).unwrap();
    let next = key_storage.make_next_records(&SystemRng).unwrap();
    let signers = key_storage.signers().with_next(&cluster, &old, &next.verifying_key(), 1).unwrap();
    key_storage.keep_signers(&signers, &next).unwrap();
    assert!(matches!(key_storage.replace_records_file(&late.0, late.1, &old), Err(KeyStorageError::Damaged { .. })));
    assert_eq!(key_storage.records(opener).unwrap(), next);
}
