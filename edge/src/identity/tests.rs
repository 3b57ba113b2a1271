//! Protection of a stolen data directory, and the checks of the authority's answer to an enrolment.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::client::{CALL_MAX, MachineKey};
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::http::Enrolled;
use cinnabar_authority_api::records::Mode;
use cinnabar_runtime::env::{SystemClock, SystemRng};
use cinnabar_runtime::mtls::{Reload, uds_channel};
use cinnabar_runtime::pki::{CertificateAuthority, CertificateRequest, Validity};
use cinnabar_runtime::{Clock, Role, TlsError};
use tokio::net::UnixListener;
use tokio::time::Instant;

use super::enrol::{EnrolError, Enrolment};
use super::keys::parse;
use super::*;
use crate::app::signs_in;
use crate::config::EdgeConfig;
use crate::config::tests::LEAST;
use crate::fixture::{World, generation};
use crate::keyring::Keyring;
use crate::limits::STARTUP_POLL_INTERVAL;

fn issued(world: &World) -> Vec<MachineKey> {
    vec![MachineKey { generation: generation(1), key: world.key("DE").to_bytes() }]
}

#[test]
fn a_stolen_data_directory_opens_nothing_without_the_sealing_key() {
    let (data, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let world = World::new(Mode::Production);
    let cluster = world.store.cluster();
    let path = elsewhere.path().join("sealing.key");
    let sealing = Sealing::load_or_make(&path, &SystemRng).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let file = KeyFile::new(data.path(), sealing, Arc::new(SystemRng));
    assert!(file.load(&cluster).unwrap().is_empty(), "nothing there is no fault");
    let keys = issued(&world);
    file.store(&cluster, &keys).unwrap();
    for mode in [0o644, 0o604, 0o600] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let refused = Sealing::load(&path).err().map(|error| error.to_string());
        assert_eq!(refused.is_some_and(|error| error.contains("others can read it")), mode != 0o600, "{mode:o}");
    }
    let again = KeyFile::new(data.path(), Sealing::load(&path).unwrap(), Arc::new(SystemRng));
    let read = again.load(&cluster).unwrap();
    assert_eq!(read[&generation(1)].to_bytes().expose(), keys[0].key.expose());
    // The thief has another sealing key, none, or another cluster. No sequence of the key's bytes is in the directory.
    let other = Sealing::load_or_make(&elsewhere.path().join("other.key"), &SystemRng).unwrap();
    for thief in [other, Sealing::Plain] {
        assert!(KeyFile::new(data.path(), thief, Arc::new(SystemRng)).load(&cluster).is_err());
    }
    assert!(again.load(&"other".parse().unwrap()).is_err());
    let bytes = std::fs::read(data.path().join("attribute-keys")).unwrap();
    let canary = &keys[0].key.expose()[300..332];
    assert!(!bytes.windows(canary.len()).any(|window| window == canary));
}

#[test]
fn a_plain_file_round_trips_and_a_damaged_one_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let world = World::new(Mode::Demo);
    let file = KeyFile::new(data.path(), Sealing::Plain, Arc::new(SystemRng));
    assert!(file.is_plain());
    file.store(&world.store.cluster(), &issued(&world)).unwrap();
    assert_eq!(file.load(&world.store.cluster()).unwrap().len(), 1);
    let path = data.path().join("attribute-keys");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes.push(0);
    std::fs::write(&path, &bytes).unwrap();
    assert!(file.load(&world.store.cluster()).is_err());
}

#[test]
fn a_wildcard_key_is_refused_as_it_comes() {
    let world = World::new(Mode::Production);
    let attributes = cinnabar_abe::danger::attributes([], [&b"country"[..]]);
    let wild = cinnabar_abe::danger::keygen(&world.secret, &mut crate::fixture::rng(), &attributes).unwrap();
    let error = parse(&[MachineKey { generation: generation(1), key: wild.to_bytes() }]).unwrap_err();
    assert!(error.contains("wildcard"), "{error}");
    assert!(parse(&[MachineKey { generation: generation(1), key: SecretBytes::new(vec![0; 40]) }]).is_err());
}

/// An authority, a directory for a machine, and a token for it.
pub(super) struct EnrolmentFixture {
    pub(super) directory: tempfile::TempDir,
    ca: CertificateAuthority,
    conf: EdgeConfig,
    token: String,
}

fn validity(days: u32) -> Validity {
    Validity::days(days, SystemClock.unix_ms())
}

impl EnrolmentFixture {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::create(&"acme".parse().unwrap(), validity(10), &SystemRng).unwrap();
        let mut conf: EdgeConfig = toml::from_str(LEAST).unwrap();
        conf.replica.data_dir = directory.path().join("data");
        let at = |name: &str| directory.path().join("data").join(name);
        conf.replica.tls = TlsFiles { ca: at("ca.pem"), cert: at("tls.crt"), key: at("tls.key") };
        use rustls::pki_types::pem::PemObject;
        let der = rustls::pki_types::CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).unwrap();
        let sha = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &der);
        let token = EnrolmentToken {
            cluster: "acme".parse().unwrap(),
            machine: "fra-1".parse().unwrap(),
            ca_sha256: sha.as_ref().try_into().unwrap(),
            record_key: RecordSigningKey::from_bytes(&[7; 32]).verifying_key(),
            secret: zeroize::Zeroizing::new("cin_secret".to_owned()),
        };
        let token = token.to_text().to_string();
        Self { directory, ca, conf, token }
    }

    pub(super) fn sealing(&self, name: &str) -> Sealing {
        Sealing::load_or_make(&self.directory.path().join(name), &SystemRng).unwrap()
    }

    fn issue(&self, enrolment: &Enrolment, name: &str) -> String {
        let body = enrolment.request();
        assert_eq!(body.token.expose(), "cin_secret");
        let request = CertificateRequest::from_bytes(body.csr.as_bytes()).unwrap();
        self.ca.issue_for(&request, &name.parse().unwrap(), &[], validity(7), &SystemRng).unwrap()
    }

    fn finish(&self, certificate: &str, ca: &str, enrolment: Enrolment) -> Result<Pins, EnrolError> {
        let answer = Enrolled { certificate: certificate.to_owned(), ca: ca.to_owned(), network: None };
        enrolment.finish(&answer, &self.conf, &self.sealing("sealing.key"), &Env::system())
    }

    /// The enrolled machine of a world, with an authority on this socket.
    pub(super) fn identity(
        &self,
        world: &World,
        record_index: &RecordIndex,
        sealing: Sealing,
        authority: &Path,
    ) -> (Identity, TlsKey) {
        let enrolment = Enrolment::begin(&self.token, &self.conf, false).unwrap();
        let certificate = self.issue(&enrolment, "spiffe://acme/edge/fra-1");
        let pins = self.finish(&certificate, self.ca.certificate_pem(), enrolment).unwrap();
        let key = TlsKey::open(&self.conf.replica.tls.key, &self.sealing("sealing.key"), &pins.cluster).unwrap();
        let files = TlsFiles { key: key.path(), ..self.conf.replica.tls.clone() };
        let identity = Identity {
            record_index: record_index.clone(),
            keys: MachineKeys::default(),
            file: KeyFile::new(&self.conf.replica.data_dir, sealing, Arc::new(SystemRng)),
            authority: MachineClient::new(uds_channel(authority)),
            tls: Tls::load(&files, &pins.cluster, Arc::new(SystemClock)).unwrap(),
            files,
            trust: self.conf.trust(),
            env: Env { clock: world.store.clock.clone(), ..Env::system() },
        };
        (identity, key)
    }

    /// The same after years: the certificate must be renewed, and the authority accepts calls but does not answer.
    fn long_asleep(
        &self,
        world: &World,
        record_index: &RecordIndex,
        sealing: Sealing,
    ) -> (Identity, TlsKey, UnixListener) {
        let silent = self.directory.path().join("authority.sock");
        let authority = UnixListener::bind(&silent).unwrap();
        let (identity, key) = self.identity(world, record_index, sealing, &silent);
        world.store.clock.0.store(4_000_000_000_000, Ordering::Relaxed);
        (identity, key, authority)
    }
}

#[test]
fn a_machine_enrols_once_and_takes_its_pins_from_the_token() {
    let desk = EnrolmentFixture::new();
    let enrolment = Enrolment::begin(&desk.token, &desk.conf, false).unwrap();
    let certificate = desk.issue(&enrolment, "spiffe://acme/edge/fra-1");
    let pins = desk.finish(&certificate, desk.ca.certificate_pem(), enrolment).unwrap();
    assert_eq!(Pins::load(&desk.conf.trust()).unwrap(), pins);
    assert_eq!(pins.record_key().unwrap(), RecordSigningKey::from_bytes(&[7; 32]).verifying_key());
    // On disk the key is sealed. A process with the sealing key has it in memory, under a path that only this process
    // can read.
    let path = &desk.conf.replica.tls.key;
    let clear = |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains("PRIVATE KEY");
    assert!(!clear(path) && Tls::load(&desk.conf.replica.tls, &pins.cluster, Arc::new(SystemClock)).is_err());
    assert!(TlsKey::open(path, &desk.sealing("other.key"), &pins.cluster).is_err());
    let key = TlsKey::open(path, &desk.sealing("sealing.key"), &pins.cluster).unwrap();
    assert!(clear(&key.path()));
    let files = TlsFiles { key: key.path(), ..desk.conf.replica.tls.clone() };
    let tls = Tls::load(&files, &pins.cluster, Arc::new(SystemClock)).unwrap();
    assert_eq!(tls.reload().unwrap(), Reload::Unchanged);
    assert_eq!((tls.identity().role, tls.identity().name.as_str()), (Role::Edge, "fra-1"));
    for path in [&desk.conf.replica.tls.key, &desk.conf.trust()] {
        assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert!(matches!(Enrolment::begin(&desk.token, &desk.conf, false), Err(EnrolError::Config(_))), "once");
    let now = i64::try_from(SystemClock.unix_ms() / 1000).unwrap();
    assert!(!is_due(&tls.certificate(), now) && is_due(&tls.certificate(), now + 86_400 + 3_600));
}

#[test]
fn a_new_ca_is_pinned_next_to_the_old_one_until_that_ends() {
    let desk = EnrolmentFixture::new();
    let enrolment = Enrolment::begin(&desk.token, &desk.conf, false).unwrap();
    let certificate = desk.issue(&enrolment, "spiffe://acme/edge/fra-1");
    desk.finish(&certificate, desk.ca.certificate_pem(), enrolment).unwrap();
    let (trust, old) = (desk.conf.trust(), desk.ca.certificate_pem().as_bytes());
    let der = CertificateDer::from_pem_slice(old).unwrap().to_vec();
    pin(&trust, &[b"next".to_vec()], &[]).unwrap();
    let both = Pins::load(&trust).unwrap();
    assert_eq!((both.check_ca(old), both.ca_sha256.split(' ').count()), (Ok(()), 2));
    pin(&trust, &[], &[der]).unwrap();
    let pins = Pins::load(&trust).unwrap();
    assert!(pins.check_ca(old).is_err() && pins.ca_sha256 == hex::encode(digest(&SHA256, b"next")));
}

#[test]
fn a_machine_enrols_again_and_its_running_process_takes_the_new_key() {
    let desk = EnrolmentFixture::new();
    let enrol = |again| {
        let enrolment = Enrolment::begin(&desk.token, &desk.conf, again).unwrap();
        let certificate = desk.issue(&enrolment, "spiffe://acme/edge/fra-1");
        desk.finish(&certificate, desk.ca.certificate_pem(), enrolment).unwrap()
    };
    let pins = enrol(false);
    let key = TlsKey::open(&desk.conf.replica.tls.key, &desk.sealing("sealing.key"), &pins.cluster).unwrap();
    let files = TlsFiles { key: key.path(), ..desk.conf.replica.tls.clone() };
    let tls = Tls::load(&files, &pins.cluster, Arc::new(SystemClock)).unwrap();
    let before = tls.certificate();
    assert!(!key.refresh().unwrap());
    assert_eq!(enrol(true), pins);
    assert!(tls.reload().is_err(), "the new certificate is not for the old key");
    assert!(key.refresh().unwrap());
    assert_eq!(tls.reload().unwrap(), Reload::Loaded);
    assert_ne!(tls.certificate(), before);
    // The token of another machine replaces nothing.
    let mut other = EnrolmentToken::parse(&desk.token).unwrap();
    other.machine = "fra-2".parse().unwrap();
    let refused = Enrolment::begin(&other.to_text(), &desk.conf, true).unwrap_err().to_string();
    assert!(refused.contains("is for fra-1 of acme, the token for fra-2"), "{refused}");
    assert!(!key.refresh().unwrap());
}

#[test]
fn only_pinned_authorities_are_believed_and_a_new_one_is_pinned_next_to_the_old() {
    let (desk, other) = (EnrolmentFixture::new(), EnrolmentFixture::new());
    let enrolment = Enrolment::begin(&desk.token, &desk.conf, false).unwrap();
    let certificate = desk.issue(&enrolment, "spiffe://acme/edge/fra-1");
    let mut pins = desk.finish(&certificate, desk.ca.certificate_pem(), enrolment).unwrap();
    let ca = &desk.conf.replica.tls.ca;
    pins.check_ca_file(ca).unwrap();
    let [ours, untrusted] = [&desk, &other].map(|desk| desk.ca.certificate_pem().to_owned());
    for changed in [untrusted.clone(), format!("{ours}{untrusted}"), String::new()] {
        std::fs::write(ca, changed).unwrap();
        assert!(matches!(pins.check_ca_file(ca), Err(IdentityError::Content { .. })));
    }
    let problem = pins.check_ca(untrusted.as_bytes()).unwrap_err();
    // The same applies while the process runs: it trusts a newly pinned CA without a restart.
    let key = TlsKey::open(&desk.conf.replica.tls.key, &desk.sealing("sealing.key"), &pins.cluster).unwrap();
    let files = TlsFiles { key: key.path(), ..desk.conf.replica.tls.clone() };
    let load = || {
        let believed = Some(believed(desk.conf.trust()));
        Tls::load_checked(&files, &pins.cluster, Arc::new(SystemClock), believed)
    };
    std::fs::write(ca, &ours).unwrap();
    let tls = load().unwrap();
    let both = format!("{ours}{untrusted}");
    std::fs::write(ca, &both).unwrap();
    for refused in [tls.reload().err(), load().err()] {
        assert!(matches!(refused, Some(TlsError::NotBelieved { .. })), "{refused:?}");
    }
    pins.ca_sha256 = format!("{} {}", pins.ca_sha256, problem.rsplit(' ').next().unwrap());
    std::fs::write(desk.conf.trust(), toml::to_string(&pins).unwrap()).unwrap();
    assert_eq!(tls.reload().unwrap(), Reload::Loaded);
    for known in [&ours, &untrusted, &both] {
        pins.check_ca(known.as_bytes()).unwrap();
    }
}

#[test]
fn an_answer_that_is_not_of_the_pinned_ca_for_this_machine_and_key_leaves_nothing() {
    let desk = EnrolmentFixture::new();
    let other = EnrolmentFixture::new();
    let begin = || Enrolment::begin(&desk.token, &desk.conf, false).unwrap();
    let refused = |certificate: &str, ca: &str, enrolment| {
        let error = desk.finish(certificate, ca, enrolment).unwrap_err();
        assert!(matches!(error, EnrolError::Answer(_)), "{error}");
        assert!(!desk.conf.replica.tls.key.exists() && !desk.conf.trust().exists());
    };
    let ours = desk.ca.certificate_pem().to_string();
    let (first, second) = (begin(), begin());
    let for_first = desk.issue(&first, "spiffe://acme/edge/fra-1");
    refused(&for_first, &ours, second);
    refused(&for_first, other.ca.certificate_pem(), first);
    // Every CA in the file would be trusted, not only the first.
    let enrolment = begin();
    let appended = format!("{ours}{}", other.ca.certificate_pem());
    refused(&desk.issue(&enrolment, "spiffe://acme/edge/fra-1"), &appended, enrolment);
    for name in ["spiffe://acme/edge/fra-2", "spiffe://acme/operator/fra-1"] {
        let enrolment = begin();
        refused(&desk.issue(&enrolment, name), &ours, enrolment);
    }
    let enrolment = begin();
    refused(&other.issue(&enrolment, "spiffe://acme/edge/fra-1"), &ours, enrolment);
    refused("nonsense", &ours, begin());
    let mut conf = desk.conf.clone();
    conf.replica.cluster = "other".parse().unwrap();
    assert!(matches!(Enrolment::begin(&desk.token, &conf, false), Err(EnrolError::Config(_))));
    assert!(desk.directory.path().exists());
}

#[tokio::test]
async fn signing_begins_once_the_keys_of_an_earlier_process_are_read() {
    let (desk, mut world) = (EnrolmentFixture::new(), World::new(Mode::Production));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let (identity, _key, _authority) = desk.long_asleep(&world, &record_index, desk.sealing("sealing.key"));
    let keyring = Keyring::new(record_index.clone(), identity.keys.clone());
    identity.file.store(record_index.cluster(), &issued(&world)).unwrap();
    // A pipe replaces the file: reading it takes until this test has written.
    let path = desk.conf.replica.data_dir.join("attribute-keys");
    let kept = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
    let shutdown = Shutdown::new();
    let running = tokio::spawn(identity.run(shutdown.clone()));
    let opened = tokio::task::spawn_blocking(move || std::fs::OpenOptions::new().write(true).open(path));
    let mut pipe = opened.await.unwrap().unwrap();
    assert!(record_index.trust().may_sign_local());
    assert_eq!(signs_in(&record_index, &keyring), None, "a visitor would be told that this machine has no key");
    pipe.write_all(&kept).unwrap();
    drop(pipe);
    while signs_in(&record_index, &keyring).is_none() {
        tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
    }
    assert_eq!(keyring.generation(), 1);
    shutdown.trigger();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn keys_in_clear_wait_for_the_systems_record_and_never_for_the_authority() {
    let (desk, mut world) = (EnrolmentFixture::new(), World::new(Mode::Demo));
    let record_index = world.store.record_index(None);
    let (identity, _key, _authority) = desk.long_asleep(&world, &record_index, Sealing::Plain);
    identity.file.store(record_index.cluster(), &issued(&world)).unwrap();
    let keyring = Keyring::new(record_index.clone(), identity.keys.clone());
    let (shutdown, begun) = (Shutdown::new(), Instant::now());
    let running = tokio::spawn(identity.run(shutdown.clone()));
    tokio::time::sleep(10 * STARTUP_POLL_INTERVAL).await;
    assert!(!keyring.is_settled(), "whether the system is a demonstration is not known yet");
    world.store.cover();
    record_index.catch_up();
    while signs_in(&record_index, &keyring).is_none() {
        tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
    }
    assert_eq!(keyring.generation(), 1);
    assert!(begun.elapsed() < CALL_MAX, "it waited for the authority");
    shutdown.trigger();
    running.await.unwrap();
}
