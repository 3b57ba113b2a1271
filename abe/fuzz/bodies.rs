//! Bodies of the fuzz targets: they decode the bytes and check the invariants of every decoded value. The fuzz
//! targets and the regression test (`src/tests/properties.rs`) share these functions.

use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::OnceLock;

use cinnabar_abe::envelope::{Context, Kind, PolicySecretKey, WrappedSecret};
use cinnabar_abe::limits::Limits;
use cinnabar_abe::seal::{OperatorSecretKey, SealedFile};
use cinnabar_abe::{
    AttributeKey, Attributes, Ciphertext, Error, PointChecks, Policy, PolicyId, PublicKey, SystemSecretKey, danger,
    setup,
};
use rand_core::{TryCryptoRng, TryRng};

/// A generator with a known seed (SplitMix64), so that findings are reproducible. Never for real keys.
struct Seeded(u64);

impl TryRng for Seeded {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.try_next_u64()? as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        Ok(mixed ^ mixed >> 31)
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        for chunk in out.chunks_mut(8) {
            chunk.copy_from_slice(&self.try_next_u64()?.to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

impl TryCryptoRng for Seeded {}

/// A key that holds the labels of the seed corpus, wild: so that decryption goes on to the curve.
fn wild_key() -> &'static AttributeKey {
    static CELL: OnceLock<AttributeKey> = OnceLock::new();
    CELL.get_or_init(|| {
        let mut rng = Seeded(1);
        let (_, secret) = setup(&mut rng).unwrap();
        let labels: Vec<String> = ["country", "dept", "level", "a", "b", "c"].map(str::to_owned).to_vec();
        let attributes = danger::attributes([], labels.iter().map(String::as_bytes));
        danger::keygen(&secret, &mut rng, &attributes).unwrap()
    })
}

/// A policy that parses prints to a text that parses to the same policy; an error points into the text.
pub fn policy(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Policy::parse(text) {
        Ok(policy) => {
            assert_eq!(Policy::parse_with(&policy.to_string(), &Limits::FORMAT).unwrap(), policy);
            assert_eq!(policy.id(b"").as_bytes().len(), 32);
            let none = Attributes::new::<&str, &str>([]).unwrap();
            assert!(!policy.is_satisfied_by(&none), "a missing label satisfies nothing");
        }
        Err(error) => {
            assert!(error.span().start <= error.span().end && error.span().end <= text.len());
            assert!(!error.to_string().is_empty());
        }
    }
}

/// A decoded key encodes to the same bytes.
pub fn public_key(data: &[u8]) {
    if let Ok(key) = PublicKey::from_bytes(data) {
        assert_eq!(key.to_bytes(), data);
    }
}

/// A decoded key encodes to the same bytes.
pub fn system_secret_key(data: &[u8]) {
    if let Ok(key) = SystemSecretKey::from_bytes(data) {
        assert_eq!(key.to_bytes().expose(), data);
    }
}

/// A decoded key encodes to the same bytes.
pub fn attribute_key(data: &[u8]) {
    if let Ok(key) = AttributeKey::from_bytes(data) {
        assert_eq!(key.to_bytes().expose(), data);
    }
}

/// Structure, policy, satisfaction, and a decryption by a key of another authority, which must fail.
pub fn ciphertext(data: &[u8]) {
    let Ok(ciphertext) = Ciphertext::from_bytes(data) else { return };
    assert_eq!(ciphertext.as_bytes(), data);
    let policy = ciphertext.policy();
    assert_eq!(&Policy::parse_with(&policy.to_string(), &Limits::FORMAT).unwrap().to_string(), &policy.to_string());
    let key = wild_key();
    assert_eq!(key.could_decrypt(&ciphertext), key.attributes().could_decrypt(data));
    for checks in [PointChecks::Sums, PointChecks::Every] {
        assert!(key.decrypt_with(&ciphertext, checks).is_err(), "a ciphertext of another authority opened");
    }
    let _ = key.audit(&ciphertext);
}

/// A decoded secret keeps its bytes, and opens only with the key that it was wrapped to.
pub fn wrapped_key(data: &[u8]) {
    let Ok(wrapped) = WrappedSecret::from_bytes(data) else { return };
    assert_eq!(wrapped.as_bytes(), data);
    let context = Context {
        cluster: b"fuzz",
        kind: Kind::Secret,
        zone: "zone",
        name: "name",
        spki_sha256: None,
        policy: PolicyId::from_bytes([0; 32]),
        policy_key_version: NonZeroU32::MIN,
    };
    assert!(PolicySecretKey::generate(&mut Seeded(2)).unwrap(&context, &wrapped).is_err());
}

/// A decoded file has its recipients within bounds, and opens only with keys that it was sealed to. No passphrase is
/// tried: each would take as long as the bytes ask for.
pub fn sealed_file(data: &[u8]) {
    let Ok(file) = SealedFile::from_bytes(data) else { return };
    assert!((1..=16).contains(&file.recipients().len()));
    assert!(file.recipients().all(|recipient| !recipient.to_string().is_empty()));
    let key = OperatorSecretKey::generate(&mut Seeded(3));
    assert!(file.open_with_key(file.purpose(), file.cluster(), &key).is_err());
}

// === Changed ciphertexts ===

/// A ciphertext that its key opens, and its writer's knowledge of it.
struct Sound {
    key: AttributeKey,
    bytes: Vec<u8>,
    tag_key: [u8; 32],
    /// Offsets of the points of c3 and c3neg.
    points: Vec<usize>,
}

/// Offset of the bytes that the tag covers: behind magic, id and a length. The tag's length and the tag come after it.
const BODY_AT: usize = 6 + 2 + 32 + 4;
const TAG_BYTES: usize = 2 + 32;

fn sound() -> &'static [Sound; 3] {
    static CELL: OnceLock<[Sound; 3]> = OnceLock::new();
    CELL.get_or_init(|| {
        let (public, secret) = setup(&mut Seeded(4)).unwrap();
        // Conditions that are not needed, negations and a label that comes twice.
        ["a: 1", "a: 1 and not b: 2 or c: 9", "(a: 1 or a: 2) and (b: 2 or not c: 9)"].map(|policy| {
            let attributes = Attributes::new([("a", "1"), ("b", "1"), ("c", "3")]).unwrap();
            let key = secret.keygen(&mut Seeded(5), &attributes).unwrap();
            let ciphertext = public.encrypt(&mut Seeded(6), &Policy::parse(policy).unwrap(), b"plaintext").unwrap();
            // The seed is drawn first.
            let mut seed = [0; 72];
            let Ok(()) = Seeded(6).try_fill_bytes(&mut seed);
            let (_, _, tag_key) = danger::primitives::expand_seed(&seed);
            let bytes = ciphertext.as_bytes().to_vec();
            Sound { key, tag_key, points: points_of_g1(&bytes), bytes }
        })
    })
}

/// Walks over the header (`docs/formats.md#ciphertext`).
fn points_of_g1(bytes: &[u8]) -> Vec<usize> {
    let number = |at: usize| usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
    let behind = |at: usize| at + 2 + number(at);
    let c2 = behind(behind(BODY_AT + 4));
    let c3 = (0..number(c2)).fold(c2 + 2, |at, _| behind(at));
    let (mut at, mut points) = (c3 + 2, Vec::new());
    for _ in 0..2 * number(c3) {
        // The dimensions come first; an absent column has neither.
        points.extend((at + 6..behind(at)).step_by(96));
        at = behind(at);
    }
    points
}

fn point(bytes: &[u8], at: usize) -> [u8; 96] {
    bytes[at..at + 96].try_into().unwrap()
}

/// Adds a multiple of a point of order 11: what remains is on the curve and outside of the subgroup.
fn add_small(bytes: &mut [u8], at: usize, times: u8) {
    const ORDER_11: [u128; 6] = [
        0x19b3e2c8c6bbf59d3c326b531fc1e639,
        0xd29200c28624ac604f251a12908c9b7f,
        0x735318617f625954cc71cdf03229b1ef,
        0x15d1455562b9a28d0f11a69ecd34f5a8,
        0xade01df410168a09cf16ccfbcbfc6940,
        0x3c7c5771a05d217a122b795529939e03,
    ];
    let small = ORDER_11.map(u128::to_be_bytes).concat().try_into().unwrap();
    for _ in 0..times {
        // Whatever was changed before may no longer be a point.
        let Ok(sum) = danger::primitives::g1_add(&point(bytes, at), &small) else { return };
        bytes[at..at + 96].copy_from_slice(&sum);
    }
}

/// One change: its kind, and three numbers.
fn change(bytes: &mut [u8], points: &[usize], [kind, a, b, c]: [u8; 4]) {
    let [first, second] = [a, b].map(|n| points[usize::from(n) % points.len()]);
    match kind % 5 {
        0 => bytes[usize::from(u16::from_le_bytes([a, b])) % bytes.len()] ^= c,
        1 => bytes.copy_within(first..first + 96, second),
        2 => {
            let [one, other] = [first, second].map(|at| point(bytes, at));
            bytes[first..first + 96].copy_from_slice(&other);
            bytes[second..second + 96].copy_from_slice(&one);
        }
        3 => add_small(bytes, first, c % 11),
        // Cancels where both are added up.
        _ => {
            add_small(bytes, first, c % 11);
            add_small(bytes, second, (11 - c % 11) % 11);
        }
    }
}

/// Changes a sound ciphertext, as its writer (with a tag that is right again) or as anybody, and opens it with a key
/// that satisfies its policy under both kinds of point checks. Returns whether it opened with checks of the sums, and
/// of every point.
pub fn changed(data: &[u8]) -> [bool; 2] {
    let Some((choice, changes)) = data.split_first() else { return [false; 2] };
    let sound = &sound()[usize::from(*choice) % 3];
    let mut bytes = sound.bytes.clone();
    for numbers in changes.as_chunks().0.iter().take(16) {
        change(&mut bytes, &sound.points, *numbers);
    }
    let by_writer = choice & 0x80 == 0;
    if by_writer {
        let tag_at = bytes.len() - 32;
        let tag = danger::primitives::mac(&sound.tag_key, &bytes[BODY_AT..bytes.len() - TAG_BYTES]);
        bytes[tag_at..].copy_from_slice(&tag);
    }
    let Ok(ciphertext) = Ciphertext::from_bytes(&bytes) else { return [false; 2] };
    let [sums, every] =
        [PointChecks::Sums, PointChecks::Every].map(|checks| sound.key.decrypt_with(&ciphertext, checks));
    let opened = [sums.is_ok(), every.is_ok()];
    assert!(by_writer || bytes == sound.bytes || opened == [false; 2], "a changed ciphertext opened");
    // The only allowed difference: the check of every point may refuse a ciphertext that the check of the sums accepts.
    let refused = matches!(every, Err(Error::Malformed { what: "c3" | "c3neg", .. }));
    assert!(refused || sums == every, "{sums:?} and {every:?}");
    opened
}

/// [`changed`], for the fuzzer.
pub fn changed_ciphertext(data: &[u8]) {
    changed(data);
}
