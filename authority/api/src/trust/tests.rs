//! The CAs that a process begins to trust, and those that it refuses.

use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{ClusterId, TlsFiles};
use tempfile::TempDir;

use super::*;
use crate::records::{Content, Signer, Signers};

/// A voter and the cluster's CA.
struct World {
    env: Env,
    cluster: ClusterId,
    ca: CertificateAuthority,
    records: RecordSigningKey,
    directory: TempDir,
    follower: CaFollower,
}

fn der(pem: &str) -> Vec<u8> {
    let text: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    Base64::decode_vec(&text).unwrap()
}

fn days(env: &Env, days: u32) -> Validity {
    Validity::days(days, env.clock.unix_ms())
}

/// A CA of the cluster that nobody trusts yet: whoever knows the cluster's name can make one.
fn untrusted() -> CertificateAuthority {
    let env = Env::system();
    CertificateAuthority::create(&"prod".parse().unwrap(), days(&env, 30), &*env.rng).unwrap()
}

impl World {
    fn new() -> Self {
        Self::of(untrusted())
    }

    fn of(ca: CertificateAuthority) -> Self {
        let (env, directory) = (Env::system(), tempfile::tempdir().unwrap());
        let cluster: ClusterId = "prod".parse().unwrap();
        let place = |name: &str| directory.path().join(name);
        let files = TlsFiles { ca: place("ca.pem"), cert: place("us.pem"), key: place("us.key") };
        ca.write(&files.ca, &place("ca.key"), false).unwrap();
        let us = "spiffe://prod/voter/v1".parse().unwrap();
        ca.issue(&us, &[], days(&env, 7), &*env.rng).unwrap().write(&files.cert, &files.key, false).unwrap();
        let tls = Tls::load(&files, &cluster, env.clock.clone()).unwrap();
        let follower = CaFollower::new(tls, directory.path().join(TRUST_FILE)).unwrap();
        Self { env, cluster, ca, records: RecordSigningKey::from_bytes(&[7; 32]), directory, follower }
    }

    /// A change to a CA that `by` made and vouches for, and the new CA.
    fn change(&self, by: &CertificateAuthority, started_ms: u64) -> (CaChange, CertificateAuthority) {
        let (next, link) = by.successor(days(&self.env, 30), &*self.env.rng).unwrap();
        let change = CaChange {
            next: der(next.certificate_pem()).into(),
            last: der(by.certificate_pem()).into(),
            link: der(&link).into(),
            started_ms,
            issues_since_ms: 0,
            ended_ms: 0,
            hurried: false,
            stolen: false,
        };
        (change, next)
    }

    /// The answer of an authority with this record-signing key.
    fn answer(&self, change: &CaChange, records: &RecordSigningKey) -> TrustResponse {
        let signer = Signer { cluster: &self.cluster, key: records };
        TrustResponse {
            record_key: records.verifying_key().to_bytes().to_vec(),
            signers: Vec::new(),
            ca: signer.sign(change.clone(), 0, 1).unwrap().to_vec(),
            renew: false,
        }
    }

    fn trusts(&self, ca: &[u8]) -> bool {
        self.follower.tls.authorities().iter().any(|trusted| trusted == ca)
    }
}

#[test]
fn both_cas_are_trusted_until_the_change_ends_and_our_certificate_is_new() {
    let world = World::new();
    let (mut change, next) = world.change(&world.ca, 5);
    assert_eq!(world.follower.believe(&world.answer(&change, &world.records)), Ok(true));
    assert!(world.trusts(&change.next) && world.trusts(&change.last));
    let early = world.answer(&change, &world.records);
    (change.issues_since_ms, change.ended_ms) = (6, 7);
    let ended = world.answer(&change, &world.records);
    assert_eq!(world.follower.believe(&ended), Ok(true));
    assert!(world.trusts(&change.last), "our own certificate is still of the old one");
    let us = world.follower.tls.identity().clone();
    let issued = next.issue(&us, &[], days(&world.env, 7), &*world.env.rng).unwrap();
    issued.write(&world.directory.path().join("us.pem"), &world.directory.path().join("us.key"), true).unwrap();
    world.follower.tls.reload().unwrap();
    assert_eq!(world.follower.believe(&ended), Ok(false));
    assert!(world.trusts(&change.next) && !world.trusts(&change.last));
    // A replay would bring the old CA back; also after a restart.
    assert!(world.follower.believe(&early).unwrap_err().contains("older change"));
    let again = CaFollower::new(world.follower.tls.clone(), world.directory.path().join(TRUST_FILE)).unwrap();
    assert!(again.believe(&early).unwrap_err().contains("older change") && !world.trusts(&change.last));
}

#[test]
fn a_stolen_key_of_the_old_ca_makes_nobody_trust_another_ca() {
    let world = World::new();
    let (honest, _) = world.change(&world.ca, 5);
    let mut nothing = world.answer(&honest, &world.records);
    nothing.ca.clear();
    assert_eq!(world.follower.believe(&nothing), Ok(false));
    // The thief vouches for his CA with the old one's key, and even speaks as the authority: no operator asked for it.
    let (theirs, _) = world.change(&world.ca, 6);
    let thief = RecordSigningKey::from_bytes(&[8; 32]);
    let refused = world.follower.believe(&world.answer(&theirs, &thief)).unwrap_err();
    assert!(refused.contains("signature"), "{refused}");
    let mut with_signers = world.answer(&theirs, &thief);
    let signers = Signers::first(&thief.verifying_key());
    with_signers.signers = Signer { cluster: &world.cluster, key: &thief }.sign(signers, 0, 1).unwrap().to_vec();
    assert!(world.follower.believe(&with_signers).is_err());
    assert!(!world.trusts(&theirs.next));
    assert_eq!(world.follower.believe(&world.answer(&honest, &world.records)), Ok(true), "the operator's is taken");
}

#[test]
fn a_ca_that_the_old_key_did_not_sign_is_refused() {
    let world = World::new();
    let untrusted = untrusted();
    // Signed by the record-signing key: somebody took that process over, and made a CA.
    let (theirs, _) = world.change(&untrusted, 5);
    let refused = world.follower.believe(&world.answer(&theirs, &world.records)).unwrap_err();
    assert!(refused.contains("neither of them is trusted"), "{refused}");
    let (honest, _) = world.change(&world.ca, 5);
    for forged in [
        CaChange { last: honest.last.clone(), ..theirs.clone() },
        CaChange { link: honest.link.clone(), last: honest.last.clone(), ..theirs.clone() },
        CaChange { link: theirs.next.clone(), last: honest.last.clone(), ..theirs.clone() },
    ] {
        assert!(forged.check(&world.cluster).is_err(), "no record says it");
        assert!(Signer { cluster: &world.cluster, key: &world.records }.sign(forged, 0, 1).is_err());
    }
    assert!(!world.trusts(&theirs.next));
}

#[test]
fn a_ca_that_vouches_for_the_trusted_one_is_not_trusted_for_it() {
    // An attacker with the record-signing key certifies the cluster's CA with their own, and claims that theirs was the
    // last one.
    let (theirs, env) = (untrusted(), Env::system());
    let (ca, link) = theirs.successor(days(&env, 30), &*env.rng).unwrap();
    let world = World::of(ca);
    let trusted = world.follower.tls.authorities();
    let trust = CaChange {
        next: der(world.ca.certificate_pem()).into(),
        last: der(theirs.certificate_pem()).into(),
        link: der(&link).into(),
        started_ms: 5,
        issues_since_ms: 0,
        ended_ms: 0,
        hurried: false,
        stolen: false,
    };
    let issue = CaChange { issues_since_ms: 6, ..trust.clone() };
    let ended = CaChange { ended_ms: 7, ..issue.clone() };
    for forged in [trust, issue, ended] {
        world.follower.believe(&world.answer(&forged, &world.records)).unwrap();
        assert_eq!(world.follower.tls.authorities(), trusted, "{:?}", forged.step());
    }
}

#[test]
fn changes_follow_one_another() {
    let world = World::new();
    let (first, next) = world.change(&world.ca, 5);
    let issues = CaChange { issues_since_ms: 6, ..first.clone() };
    let ended = CaChange { ended_ms: 7, ..issues.clone() };
    issues.check_follows(&first).unwrap();
    ended.check_follows(&issues).unwrap();
    assert!(issues.check_follows(&ended).is_err() && first.check_follows(&issues).is_err());
    let (second, _) = world.change(&next, 8);
    second.check_follows(&ended).unwrap();
    assert!(second.check_follows(&issues).is_err(), "one at a time");
    assert!(CaChange { next: second.next, ..first.clone() }.check_follows(&first).is_err());
    let cancelled = CaChange { ended_ms: 7, ..first.clone() };
    cancelled.check_follows(&first).unwrap();
    assert!(cancelled.check_follows(&issues).is_err(), "the old CA's key is gone");
    assert!(issues.check_follows(&cancelled).is_err() && first.check_follows(&cancelled).is_err());
    CaChange { started_ms: 8, ..first }.check_follows(&cancelled).unwrap();
}

#[test]
fn a_cancelled_change_leaves_only_the_old_ca_trusted() {
    let world = World::new();
    let (change, _) = world.change(&world.ca, 5);
    assert_eq!(world.follower.believe(&world.answer(&change, &world.records)), Ok(true));
    let cancelled = world.answer(&CaChange { ended_ms: 7, ..change.clone() }, &world.records);
    assert_eq!(world.follower.believe(&cancelled), Ok(false));
    assert!(world.trusts(&change.last) && !world.trusts(&change.next));
    // Whoever trusts the new one alone, as after a later change, is not led back.
    let next = BTreeSet::from([change.next.to_vec()]);
    let again = CaChange { ended_ms: 7, ..change };
    assert_eq!(wanted(&next, &again, &world.follower.tls.certificate()), Ok(next.clone()));
}

#[test]
fn the_end_of_a_change_also_ends_cas_that_a_restored_store_forgot() {
    let world = World::new();
    let (first, next) = world.change(&world.ca, 5);
    let (second, _) = world.change(&next, 8);
    let trusted = BTreeSet::from([&first.last, &first.next, &second.next].map(|ca| ca.to_vec()));
    let ended = CaChange { issues_since_ms: 9, ended_ms: 10, ..second.clone() };
    let ours = wanted(&trusted, &ended, &world.follower.tls.certificate()).unwrap();
    assert_eq!(ours, BTreeSet::from([first.last.to_vec(), second.next.to_vec()]), "our certificate is of the first");
    assert_eq!(wanted(&trusted, &ended, &[]).unwrap(), BTreeSet::from([second.next.to_vec()]));
}

#[test]
fn a_record_signing_key_that_was_replaced_is_not_believed_again() {
    let world = World::new();
    let (old, new) = (&world.records, RecordSigningKey::from_bytes(&[9; 32]));
    let (first, _) = world.change(&world.ca, 5);
    world.follower.believe(&world.answer(&first, old)).unwrap();
    let signers = Signers::first(&old.verifying_key()).with_next(&world.cluster, old, &new.verifying_key(), 1).unwrap();
    let signers = Signer { cluster: &world.cluster, key: &new }.sign(signers, 0, 1).unwrap();
    let cancelled = CaChange { ended_ms: 6, ..first };
    let answer = TrustResponse { signers: signers.to_vec(), ..world.answer(&cancelled, &new) };
    world.follower.believe(&answer).unwrap();
    // Somebody who once had the old key, and has the CA's now.
    let (theirs, _) = world.change(&world.ca, 7);
    let restarted = CaFollower::new(world.follower.tls.clone(), world.directory.path().join(TRUST_FILE)).unwrap();
    for follower in [&world.follower, &restarted] {
        let refused = follower.believe(&world.answer(&theirs, old)).unwrap_err();
        assert!(refused.contains("signature") && !world.trusts(&theirs.next), "{refused}");
        follower.believe(&answer).unwrap();
    }
    // An edge machine begins with the key that its enrolment pinned, and forgets it as well.
    let pinned = |name| {
        let follower = CaFollower::new(world.follower.tls.clone(), world.directory.path().join(name)).unwrap();
        follower.pinned(old.verifying_key(), Box::new(|_, _| Ok(())))
    };
    pinned("edge").believe(&answer).unwrap();
    assert!(pinned("edge").believe(&world.answer(&theirs, old)).is_err());
}

#[test]
fn a_change_from_the_far_future_is_not_remembered() {
    let world = World::new();
    let (forged, _) = world.change(&world.ca, u64::MAX);
    assert!(world.follower.believe(&world.answer(&forged, &world.records)).unwrap_err().contains("clocks"));
    let (honest, _) = world.change(&world.ca, 5);
    honest.check_follows(&forged).unwrap();
    assert_eq!(world.follower.believe(&world.answer(&honest, &world.records)), Ok(true));
}
