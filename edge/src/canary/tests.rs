//! Tests of probes over real records, with signers that are honest, lie, or never answer.

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Cert, Content, Mode, Sni};

use super::*;
use crate::fixture::{NOW_MS, World};
use crate::signer::SigningKey;

/// A machine whose copy has the canary of the first profile.
struct Probed {
    world: World,
    prober: Prober,
    cert: Cert,
    key: Arc<SigningKey>,
    watched: Watched,
}

fn profile() -> Profile {
    Profile::all().next().unwrap()
}

fn signing_key(pair: &rcgen::KeyPair) -> Arc<SigningKey> {
    Arc::new(SigningKey::from_pkcs8(&pair.serialize_der()).unwrap())
}

/// Signs with this key: the requested input, or always the same one.
fn signer(key: Arc<SigningKey>, always: Option<Input>) -> Sign {
    Box::new(move |request| {
        let signature = key.sign(request.scheme, always.as_ref().unwrap_or(&request.input)).unwrap().into();
        Box::pin(async move { Ok(Signature { signature, machine: "iad-1".to_owned(), ..Signature::default() }) })
    })
}

impl Probed {
    async fn new() -> Self {
        let (mut world, pair) =
            (World::new(Mode::Production), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let policy = world.policy("country: US");
        let cert = world.cert_with(profile().hostname().as_str(), 1, &policy, &pair, &pair);
        let cert = Cert { zone: canary::zone(), ..cert };
        world.serve(&cert);
        world.store.cover();
        let (key, env) = (signing_key(&pair), Env { clock: world.store.clock.clone(), ..Env::system() });
        let (record_index, sign) = (world.store.record_index(None), signer(key.clone(), None));
        let prober = Prober { record_index, sign, history: Arc::default(), env };
        let mut probed = Self { world, prober, cert, key, watched: Watched::default() };
        assert_eq!(probed.step().await, (0, 0), "a new canary is not probed at once");
        probed
    }

    /// Makes a step; returns the number of all probes, and of the successful ones.
    async fn step(&mut self) -> (u32, u32) {
        self.prober.record_index.catch_up();
        self.prober.step(profile(), &mut self.watched).await;
        let counts = self.prober.history.windows(NOW_MS);
        counts.first().map_or((0, 0), |counts| (counts.windows[0].probes, counts.windows[0].signed))
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_valid_signature_of_a_new_transcript_counts_as_success() {
    let mut probed = Probed::new().await;
    assert_eq!(probed.step().await, (1, 1));
    probed.prober.sign =
        signer(signing_key(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()), None);
    assert_eq!(probed.step().await, (2, 1), "another key");
    probed.prober.sign = signer(probed.key.clone(), Some(Input::certificate_verify(&[0; 32])));
    assert_eq!(probed.step().await, (3, 1), "a stored signature");
    probed.prober.sign = Box::new(|_| Box::pin(std::future::pending()));
    assert_eq!(probed.step().await, (4, 1), "no answer");
}

#[tokio::test(start_paused = true)]
async fn a_canary_that_an_attacker_deleted_fails_and_one_that_the_authority_deleted_does_not() {
    let mut probed = Probed::new().await;
    probed.world.store.delete_raw(&probed.cert.key());
    assert_eq!(probed.step().await, (1, 0));
    probed.world.store.end::<Sni>(RecordKey::Sni(profile().hostname()));
    assert_eq!(probed.step().await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_may_use_no_record_fails_its_probes() {
    let mut probed = Probed::new().await;
    probed.world.revoke("fra-1");
    assert_eq!(probed.step().await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn probes_are_a_minute_apart_with_jitter() {
    let Probed { prober, mut watched, world: _world, .. } = Probed::new().await;
    let mut pauses = Vec::new();
    for _ in 0..100 {
        pauses.push(prober.step(profile(), &mut watched).await.as_secs());
    }
    assert!(pauses.iter().all(|pause| (45..=75).contains(pause)), "{pauses:?}");
    assert!(pauses.iter().any(|pause| *pause < 55) && pauses.iter().any(|pause| *pause >= 65), "{pauses:?}");
}
