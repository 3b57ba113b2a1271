//! The queues with real keys. The clock stops workers until the test lets them continue, so every order is certain.

use std::time::Duration;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::{KeyPair as RsaKey, KeySize};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, RSA_PSS_2048_8192_SHA256, UnparsedPublicKey,
};
use bytes::Bytes;
use cinnabar_runtime::env::SystemClock;
use futures::FutureExt;
use futures::future::join_all;

use super::*;

/// A clock with the system's time; on a worker's thread it waits for a permit.
#[derive(Default)]
struct Gate {
    permits: Mutex<usize>,
    more: Condvar,
}

impl Gate {
    fn open(&self, permits: usize) {
        *self.permits.lock() += permits;
        self.more.notify_all();
    }
}

impl Clock for Gate {
    fn now(&self) -> Instant {
        if std::thread::current().name().is_some_and(|name| name.starts_with("sign-")) {
            let mut permits = self.permits.lock();
            while *permits == 0 {
                self.more.wait(&mut permits);
            }
            *permits -= 1;
        }
        SystemClock.now()
    }

    fn unix_ms(&self) -> u64 {
        SystemClock.unix_ms()
    }
}

struct Bench {
    gate: Arc<Gate>,
    signer: Signer,
    rsa: Arc<SigningKey>,
    p256: Arc<SigningKey>,
}

const MESSAGE: &[u8] = b"what is signed";
const TIMEOUT: Duration = Duration::from_secs(30);

impl Bench {
    fn new() -> Self {
        let gate = Arc::new(Gate::default());
        let signer = Signer::start(1, gate.clone(), &SignMetrics::new()).unwrap();
        let rsa =
            AsDer::<aws_lc_rs::encoding::Pkcs8V1Der<'_>>::as_der(&RsaKey::generate(KeySize::Rsa2048).unwrap()).unwrap();
        let p256 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &aws_lc_rs::rand::SystemRandom::new());
        Self {
            gate,
            signer,
            rsa: Arc::new(SigningKey::from_pkcs8(rsa.as_ref()).unwrap()),
            p256: Arc::new(SigningKey::from_pkcs8(p256.unwrap().as_ref()).unwrap()),
        }
    }

    fn work(&self, key: &Arc<SigningKey>, lane: Lane) -> Work {
        let scheme = if key.is_rsa() { Scheme::RsaPssRsaeSha256 } else { Scheme::EcdsaSecp256r1Sha256 };
        let input = Input::Message(Bytes::from_static(MESSAGE));
        Work {
            zone: "shop".parse().unwrap(),
            key: key.clone(),
            scheme,
            input,
            deadline: SystemClock.now() + TIMEOUT,
            lane,
        }
    }

    fn rsa(&self, lane: Lane) -> impl Future<Output = Result<Vec<u8>, Rejection>> {
        self.signer.sign(self.work(&self.rsa, lane))
    }

    /// Gives the only worker a job that it cannot finish yet.
    async fn occupied(&self) -> impl Future<Output = Result<Vec<u8>, Rejection>> {
        let mut first = Box::pin(self.rsa(Lane::Forwarded));
        assert!((&mut first).now_or_never().is_none());
        while self.signer.rsa.has_waiting() {
            tokio::task::yield_now().await;
        }
        first
    }
}

#[tokio::test]
async fn a_full_lane_refuses_at_once_and_the_other_lane_and_kind_go_on() {
    let bench = Bench::new();
    let first = bench.occupied().await;
    let mut waiting: Vec<_> = (0..RSA_QUEUE_PER_CORE).map(|_| Box::pin(bench.rsa(Lane::Forwarded))).collect();
    assert!(waiting.iter_mut().all(|work| work.now_or_never().is_none()));
    let refused = bench.rsa(Lane::Forwarded).now_or_never().expect("it is refused without a wait").unwrap_err();
    assert_eq!(refused.code, RejectionCode::Overloaded);
    let mut local = Box::pin(bench.rsa(Lane::Local));
    assert!((&mut local).now_or_never().is_none(), "its lane has room");

    // No worker can continue, but this machine's own P-256 signature is made.
    let signature = bench.signer.sign(bench.work(&bench.p256, Lane::Local)).now_or_never().unwrap().unwrap();
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, bench.p256.public_key()).verify(MESSAGE, &signature).unwrap();

    bench.gate.open(usize::MAX / 2);
    let public = UnparsedPublicKey::new(&RSA_PSS_2048_8192_SHA256, bench.rsa.public_key());
    for signature in [first.await, local.await].into_iter().chain(join_all(waiting).await) {
        public.verify(MESSAGE, &signature.unwrap()).unwrap();
    }
}

#[tokio::test]
async fn local_requests_go_before_those_of_peers() {
    let bench = Bench::new();
    let first = bench.occupied().await;
    let mut forwarded: Vec<_> = (0..3).map(|_| Box::pin(bench.rsa(Lane::Forwarded))).collect();
    assert!(forwarded.iter_mut().all(|work| work.now_or_never().is_none()));
    let mut local: Vec<_> = (0..3).map(|_| Box::pin(bench.rsa(Lane::Local))).collect();
    assert!(local.iter_mut().all(|work| work.now_or_never().is_none()));
    bench.gate.open(4);
    first.await.unwrap();
    assert!(join_all(local).await.iter().all(Result::is_ok));
    assert!(forwarded.iter_mut().all(|work| work.now_or_never().is_none()), "they came first and are still waiting");
    bench.gate.open(3);
    assert!(join_all(forwarded).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_zone_that_fills_the_local_lane_starves_no_other_zone_in_either_lane() {
    let bench = Bench::new();
    let first = bench.occupied().await;
    let mut flood: Vec<_> = (0..RSA_QUEUE_PER_CORE).map(|_| Box::pin(bench.rsa(Lane::Local))).collect();
    assert!(flood.iter_mut().all(|work| work.now_or_never().is_none()));
    let quiet = |lane| Work { zone: "quiet".parse().unwrap(), ..bench.work(&bench.rsa, lane) };
    let mut quiet = [Lane::Local, Lane::Forwarded].map(|lane| Box::pin(bench.signer.sign(quiet(lane))));
    let waits = quiet.iter_mut().all(|work| work.now_or_never().is_none());
    let newest = flood.pop().unwrap().now_or_never();
    // The first job, four local ones, and one of a peer.
    bench.gate.open(6);
    let signed = join_all(quiet).await;
    bench.gate.open(usize::MAX / 2);
    assert!(waits && signed.iter().all(Result::is_ok));
    assert_eq!(newest.expect("it made room").unwrap_err().code, RejectionCode::Overloaded);
    first.await.unwrap();
}

#[tokio::test]
async fn a_peer_gets_a_rejection_before_its_deadline_while_no_worker_is_free() {
    let bench = Bench::new();
    let _first = bench.occupied().await;
    tokio::time::pause();
    let (begun, answer) = (Instant::now(), bench.rsa(Lane::Forwarded).await);
    bench.gate.open(usize::MAX / 2);
    assert_eq!(answer.unwrap_err().code, RejectionCode::Deadline);
    assert!(begun.elapsed() < TIMEOUT);
}

#[test]
fn the_cost_of_rsa_grows_with_the_cube_of_its_size() {
    let bench = Bench::new();
    let large = Arc::new(SigningKey::from_pem(include_bytes!("../../../../authority/testdata/rsa8192.key")).unwrap());
    assert_eq!([&bench.rsa, &large].map(|key| bench.work(key, Lane::Local).cost()), [1, 64]);
}

#[tokio::test]
async fn an_expired_request_is_not_signed() {
    let bench = Bench::new();
    let first = bench.occupied().await;
    let deadline = SystemClock.now() + Duration::from_millis(5);
    let late = |lane| bench.signer.sign(Work { deadline, ..bench.work(&bench.rsa, lane) });
    let mut queued = Box::pin(late(Lane::Local));
    assert!((&mut queued).now_or_never().is_none());
    tokio::time::sleep_until(deadline).await;
    bench.gate.open(2);
    first.await.unwrap();
    assert_eq!(queued.await.unwrap_err().code, RejectionCode::Deadline);
    let refused = late(Lane::Local).now_or_never().expect("it is not even queued").unwrap_err();
    assert_eq!(refused.code, RejectionCode::Deadline);
}

#[tokio::test]
async fn an_abandoned_request_is_not_signed_and_shutdown_answers_the_rest() {
    let bench = Bench::new();
    let first = bench.occupied().await;
    let mut left = Box::pin(bench.rsa(Lane::Local));
    assert!((&mut left).now_or_never().is_none());
    drop(left);
    let mut kept = Box::pin(bench.rsa(Lane::Local));
    assert!((&mut kept).now_or_never().is_none());
    // Two permits are enough for three jobs: the dropped one used none.
    bench.gate.open(2);
    first.await.unwrap();
    kept.await.unwrap();

    let other = Work { scheme: Scheme::Ed25519, ..bench.work(&bench.p256, Lane::Local) };
    assert_eq!(bench.signer.sign(other).await.unwrap_err().code, RejectionCode::BadScheme);

    let first = bench.occupied().await;
    let (answer, answered) = oneshot::channel();
    let job = Job { work: bench.work(&bench.rsa, Lane::Local), queued: SystemClock.now(), answer };
    bench.signer.rsa.push(job);
    bench.signer.rsa.close();
    assert!(answered.await.is_err(), "the signer's end is the waiting one's");
    bench.gate.open(1);
    first.await.unwrap();
}

#[tokio::test]
async fn a_peer_is_served_on_its_thread_only_with_a_permit_and_after_waiting_local_requests() {
    let bench = Bench::new();
    let push = |lane| {
        let (answer, answered) = oneshot::channel();
        let work = bench.work(&bench.p256, lane);
        bench.signer.ec.push(Job { work, queued: SystemClock.now(), answer });
        answered
    };
    // The only worker takes this job and cannot continue.
    let first = push(Lane::Forwarded);
    while bench.signer.ec.has_waiting() {
        tokio::task::yield_now().await;
    }
    let of_peer = || Box::pin(bench.signer.sign(bench.work(&bench.p256, Lane::Forwarded)));
    of_peer().now_or_never().expect("it is signed without the worker").unwrap();

    let (permit, mut without_permit) = (bench.signer.for_peers.try_acquire().unwrap(), of_peer());
    assert!((&mut without_permit).now_or_never().is_none());
    drop(permit);
    let (local, mut after_local) = (push(Lane::Local), of_peer());
    assert!((&mut after_local).now_or_never().is_none());

    bench.gate.open(4);
    for signature in [first.await.unwrap(), local.await.unwrap(), without_permit.await, after_local.await] {
        signature.unwrap();
    }
}

#[test]
fn a_key_that_cannot_sign_is_no_fault_of_the_machine() {
    // Its factor p is a product of two primes. Its owner can prove possession with the real factors, and prewrap this.
    let pkcs8 = include_bytes!("../../../testdata/rsa-composite-factor.der");
    let key = Arc::new(SigningKey::from_pkcs8(pkcs8).unwrap());
    let (scheme, input) = (Scheme::RsaPssRsaeSha256, Input::Message(Bytes::from_static(b"handshake")));
    let work =
        Work { zone: "shop".parse().unwrap(), key, scheme, input, deadline: SystemClock.now(), lane: Lane::Local };
    assert_eq!(work.sign().unwrap_err().code, RejectionCode::UnknownCertificate);
}

impl Pool {
    fn has_waiting(&self) -> bool {
        let lanes = self.lanes.lock();
        !lanes.local.is_empty() || !lanes.forwarded.is_empty()
    }
}
