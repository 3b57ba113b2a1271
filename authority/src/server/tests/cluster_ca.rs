//! Tests of a replacement of the cluster's CA: the waits of each step, and processes that end at any point in between.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::records::{CaChange, CaStep, Content, Enrolled, Revoked};
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::trust::{CaFollower, TRUST_FILE};
use cinnabar_issuer::testing::TestIssuer;
use cinnabar_runtime::env::SystemClock;
use cinnabar_runtime::pki::{CertificateRequest, NewKey, Validity, is_issued_by};
use cinnabar_runtime::{Clock, Env, Identity, Tls, TlsFiles};
use tokio::time::Instant;

use super::world::World;
use crate::digest::sha256;
use crate::fleet::reports::Reports;
use crate::issuer::certifier::Certifier;
use crate::limits::TRUST_REPORT_LIVE;
use crate::machines::MachineCaller;
use crate::problem::Code;
use crate::records::publisher::{Plan, PublishError};
use crate::rotation::cluster_ca::{ClusterCa, Dependencies};

/// A clock whose monotonic time can be set ahead; its wall clock is that of the world.
struct Later(Arc<dyn Clock>, AtomicU64);

impl Clock for Later {
    fn now(&self) -> Instant {
        SystemClock.now() + Duration::from_millis(self.1.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        self.0.unix_ms()
    }
}

/// The authority of a world, as one of its processes sees it.
struct Process {
    cluster_ca: ClusterCa,
    clock: Arc<Later>,
    tls: Arc<Tls>,
    certifier: Arc<Certifier>,
    reports: Arc<Reports>,
    keys: TestIssuer,
}

fn der(pem: &str) -> Vec<u8> {
    x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents
}

async fn put<T: Content>(world: &World, content: T) {
    let written = world.api.uploads.publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put(content.clone());
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.unwrap();
}

/// Starts a process over the world's directory.
async fn begin(world: &World) -> Process {
    begin_as("one", world).await
}

async fn begin_as(name: &str, world: &World) -> Process {
    let directory = world.key_storage_directory();
    let clock = Arc::new(Later(world.clock.clone(), AtomicU64::new(0)));
    let env = Env { clock: clock.clone(), ..Env::system() };
    let keys = TestIssuer::start(&directory, &world.opener, &env).await;
    let ca = keys.key_storage.ca(world.opener()).unwrap();
    let place = |name: &str| directory.join(name);
    let files = TlsFiles { ca: place("trusted.pem"), cert: place("us.pem"), key: place("us.key") };
    if !files.ca.exists() {
        fs::write(&files.ca, ca.certificate_pem()).unwrap();
        let us = "spiffe://acme/authority/us".parse().unwrap();
        let issued = ca.issue(&us, &[], Validity::days(7, env.clock.unix_ms()), &*env.rng).unwrap();
        issued.write(&files.cert, &files.key, false).unwrap();
    }
    let tls = Tls::load(&files, ca.cluster(), env.clock.clone()).unwrap();
    let certifier = Arc::new(Certifier::new(keys.remote.clone(), keys.directory.clone()).unwrap());
    let reports = Arc::new(Reports::new(env.clock.clone(), Arc::default()));
    let deps = Dependencies {
        publisher: world.api.uploads.publisher.clone(),
        certifier: certifier.clone(),
        audit: world.audit.clone(),
        tls: tls.clone(),
        follower: Arc::new(CaFollower::new(tls.clone(), directory.join(TRUST_FILE)).unwrap()),
        reports: reports.clone(),
        peers: Arc::default(),
        env,
    };
    Process { cluster_ca: ClusterCa::new(name, deps), clock, tls, certifier, reports, keys }
}

impl Process {
    /// Advances the clock until every live process must have reported.
    fn settle(&self) {
        self.clock.1.fetch_add(u64::try_from(TRUST_REPORT_LIVE.as_millis()).unwrap() + 1, Ordering::Relaxed);
    }

    fn change(&self, world: &World) -> CaChange {
        world.api.uploads.publisher.record_index().read().ca().unwrap().clone()
    }

    /// Renews this process's certificate, as `Renewals` does.
    async fn renew_own(&self) {
        let (old, request) = (self.tls.certificate(), self.tls.renewal_request().unwrap());
        let renewed = self.certifier.renew(&old, &request);
        self.tls.install(&renewed.await.unwrap()).unwrap();
    }
}

/// A process of the store, its key and its certificate.
struct Node(Identity, NewKey, Vec<u8>);

impl Node {
    /// `who` is `ROLE/NAME`.
    fn new(who: &str, process: &Process, world: &World) -> Self {
        let ca = process.keys.key_storage.ca(world.opener()).unwrap();
        let (who, env) = (format!("spiffe://acme/{who}").parse().unwrap(), Env::system());
        let issued = ca.issue(&who, &[], Validity::days(7, process.clock.unix_ms()), &*env.rng).unwrap();
        let request_der = NewKey::request_again(&issued.key_pem).unwrap();
        let key = NewKey { key_pem: issued.key_pem, request_pem: String::new(), request_der };
        Self(who, key, der(&issued.certificate_pem))
    }

    async fn renew(&mut self, process: &Process) {
        let renewed = process.certifier.renew(&self.2, &self.1.request_der).await.unwrap();
        assert_eq!(renewed.matches("BEGIN CERTIFICATE").count(), 2, "the link comes with it");
        self.2 = der(&renewed);
    }
}

#[tokio::test]
async fn each_step_waits_for_every_live_process_and_survives_a_restart() {
    let world = World::new().await;
    let process = begin(&world).await;
    let mut voter = Node::new("voter/v1", &process, &world);
    let view = process.cluster_ca.start("eve", true, false).await.unwrap();
    let refused = process.cluster_ca.start("eve", false, false).await.unwrap_err();
    assert_eq!(refused.code(), Code::RotationUnderWay);
    let change = process.change(&world);
    let (old, both) = ([change.last.to_vec()], [change.last.to_vec(), change.next.to_vec()]);
    assert_eq!((view.change.unwrap().step.as_str(), process.tls.authorities().len()), ("trust", 2));
    process.settle();
    // A voter that has not reported, and then one that does not trust the new CA.
    let message = process.cluster_ca.finish("eve", None).await.unwrap_err();
    assert!(message.detail().contains("voter/v1 does not report"), "{}", message.detail());
    let answer = process.cluster_ca.report(&voter.0, &voter.2, &old);
    assert!(!answer.renew && !answer.ca.is_empty());
    process.cluster_ca.look().await.unwrap();
    assert_eq!(process.change(&world).step(), CaStep::Trust);

    let process = begin(&world).await;
    process.cluster_ca.report(&voter.0, &voter.2, &both);
    process.cluster_ca.look().await.unwrap();
    assert_eq!(process.change(&world).step(), CaStep::Trust, "others may report soon");
    process.settle();
    // The process ends after it has written the record, but before its issuer gets the change.
    put(&world, CaChange { issues_since_ms: change.started_ms + 1, ..change.clone() }).await;
    let process = begin(&world).await;
    assert_eq!(der(&process.certifier.ca_pem()), change.last);
    process.cluster_ca.look().await.unwrap();
    assert_eq!(der(&process.certifier.ca_pem()), change.next);
    process.settle();
    assert!(process.cluster_ca.report(&voter.0, &voter.2, &both).renew);
    let message = process.cluster_ca.finish("eve", None).await.unwrap_err();
    assert!(message.detail().contains("voter/v1 has a certificate of the old CA"), "{}", message.detail());
    assert!(message.detail().contains("authority/us has a certificate of the old CA"), "{}", message.detail());

    voter.renew(&process).await;
    assert!(is_issued_by(&voter.2, &change.next));
    process.renew_own().await;
    assert!(!process.cluster_ca.report(&voter.0, &voter.2, &both).renew);
    process.cluster_ca.finish("eve", None).await.unwrap();
    assert_eq!(process.tls.authorities(), [change.next.to_vec()]);
    assert_eq!(process.cluster_ca.finish("eve", None).await.unwrap_err().code(), Code::Conflict);
    let begun = begin(&world).await;
    begun.cluster_ca.look().await.unwrap();
    assert_eq!(begun.cluster_ca.view().change.unwrap().step, "ended");
    let again = begun.cluster_ca.start("eve", false, false).await.unwrap();
    assert_eq!(again.change.unwrap().step, "trust", "and again");
    assert_eq!(begun.change(&world).last, change.next);
}

#[tokio::test]
async fn force_applies_to_one_step_only() {
    let world = World::new().await;
    let process = begin(&world).await;
    let voter = Node::new("voter/v1", &process, &world);
    process.cluster_ca.start("eve", false, false).await.unwrap();
    process.settle();
    let refused = process.cluster_ca.finish("eve", Some(CaStep::Issue)).await.unwrap_err();
    assert_eq!((refused.code(), process.change(&world).step()), (Code::Conflict, CaStep::Trust));
    // The voter becomes ready at the moment when an operator forces the step without it.
    process.cluster_ca.report(&voter.0, &voter.2, &process.tls.authorities());
    let refused = process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap_err();
    assert_eq!((refused.code(), process.change(&world).step()), (Code::Conflict, CaStep::Issue));
    // The operator repeats the command, but no process has a certificate of the new CA.
    let refused = process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap_err();
    assert_eq!((refused.code(), process.change(&world).step()), (Code::Conflict, CaStep::Issue));
    process.cluster_ca.finish("eve", Some(CaStep::Issue)).await.unwrap();
    assert_eq!(process.change(&world).step(), CaStep::Ended);
}

#[tokio::test]
async fn a_stolen_key_gets_nobody_a_certificate_of_the_new_ca() {
    let world = World::new().await;
    let process = begin(&world).await;
    // With the old CA's key, anybody can make a certificate for a voter.
    let thief = Node::new("voter/v1", &process, &world);
    process.cluster_ca.start("eve", false, true).await.unwrap();
    let change = process.change(&world);
    process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap();
    process.cluster_ca.look().await.unwrap();
    assert_eq!(der(&process.certifier.ca_pem()), change.next);
    let both = [change.last.to_vec(), change.next.to_vec()];
    assert!(!process.cluster_ca.report(&thief.0, &thief.2, &both).renew);
    let waits = process.cluster_ca.view().change.unwrap().waits_for;
    assert!(waits.iter().any(|wait| wait.reason.contains("`cinnabar-issuer issue`")), "{waits:?}");
    let refused = process.certifier.renew(&thief.2, &thief.1.request_der).await.unwrap_err();
    assert_eq!(refused.code(), Code::Forbidden);
    // Machines that the thief invents do not delay the change.
    let invented = "spiffe://acme/edge/fra-9".parse().unwrap();
    process.cluster_ca.report(&invented, &thief.2, &both[..1]);
    let waits = process.cluster_ca.view().change.unwrap().waits_for;
    assert!(!waits.iter().any(|wait| wait.process.as_deref() == Some("edge/fra-9")), "{waits:?}");
    // A process without a new certificate keeps the old one, and still accepts others' certificates of the old CA.
    let ended = process.cluster_ca.finish("eve", Some(CaStep::Issue)).await.unwrap().change.unwrap();
    let left: Vec<&str> = ended.waits_for.iter().filter_map(|wait| wait.process.as_deref()).collect();
    assert_eq!((ended.step.as_str(), left), ("ended", vec!["authority/us", "voter/v1"]));
}

#[tokio::test]
async fn a_change_that_began_before_the_theft_was_noticed_is_no_remedy() {
    let world = World::new().await;
    let process = begin(&world).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    // The keys of both CAs were in the same directory.
    let first = process.change(&world).next;
    let refused = process.cluster_ca.start("eve", false, true).await.unwrap_err();
    assert!(refused.code() == Code::Conflict && refused.advice().unwrap().contains("ca cancel"), "{refused:?}");
    process.cluster_ca.cancel("eve").await.unwrap();
    // An interrupted attempt has left a CA whose key is in backups meanwhile.
    let left = process.certifier.make_next(false).await.unwrap();
    process.cluster_ca.start("eve", false, true).await.unwrap();
    let change = process.change(&world);
    assert!(change.stolen && change.next != first && change.next != der(&left.certificate_pem));

    let world = World::new().await;
    let process = begin(&world).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap();
    // The new CA may have renewed the thief's certificate.
    let refused = process.cluster_ca.start("eve", false, true).await.unwrap_err();
    assert!(refused.advice().unwrap().contains("ca finish"), "{refused:?}");
}

#[tokio::test]
async fn the_old_ca_vouches_for_another_when_the_new_ones_key_is_lost() {
    let world = World::new().await;
    let directory = world.key_storage_directory();
    let kept = ["ca.pem", "ca.sealed"].map(|name| (name, fs::read(directory.join(name)).unwrap()));
    let process = begin(&world).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap();
    let lost = process.change(&world);
    // The issuer's directory is restored from a backup that was made before the change.
    kept.iter().for_each(|(name, bytes)| fs::write(directory.join(name), bytes).unwrap());
    ["ca.link.pem", "ca.last.pem"].iter().for_each(|name| fs::remove_file(directory.join(name)).unwrap());
    let begun = begin(&world).await;
    assert_eq!(begun.cluster_ca.look().await.unwrap_err().code(), Code::Unavailable);
    assert!(begun.cluster_ca.check_issuer().is_err());
    begun.cluster_ca.start("eve", false, false).await.unwrap();
    let change = begun.change(&world);
    assert!(change.last == lost.last && change.next != lost.next && change.step() == CaStep::Trust);
    begun.cluster_ca.check_issuer().unwrap();
    begun.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap();
    begun.renew_own().await;
    begun.cluster_ca.finish("eve", Some(CaStep::Issue)).await.unwrap();
    assert_eq!(begun.tls.authorities(), [change.next.to_vec()]);
}

#[tokio::test]
async fn a_change_from_the_far_future_stops_no_other() {
    let world = World::new().await;
    let process = begin(&world).await;
    let made = process.certifier.make_next(false).await.unwrap();
    // An attacker who controlled the authority could have signed this record.
    let forged = CaChange {
        next: der(&made.certificate_pem).into(),
        last: der(&process.certifier.ca_pem()).into(),
        link: der(&made.link_pem).into(),
        started_ms: u64::MAX,
        issues_since_ms: 1,
        ended_ms: 1,
        hurried: false,
        stolen: false,
    };
    put(&world, forged).await;
    process.cluster_ca.look().await.unwrap();
    assert!(process.cluster_ca.view().change.is_none());
    process.cluster_ca.start("eve", false, false).await.unwrap();
    assert_eq!(process.cluster_ca.view().change.unwrap().step, "trust");
    assert_eq!(process.tls.authorities().len(), 2);
}

#[tokio::test]
async fn a_stolen_key_impersonates_no_machine_that_enrolled_with_an_older_release() {
    let mut world = World::new().await;
    world.serve_machines();
    let machines = world.api.machines.clone().unwrap();
    let process = begin(&world).await;
    // The store has the machines' records, but not their keys.
    let [fra, ams] = ["edge/fra-1", "edge/ams-1"].map(|who| Node::new(who, &process, &world));
    let caller = |Node(who, key, _): &Node| {
        let request = CertificateRequest::from_bytes(&key.request_der).unwrap();
        let key_sha256 = sha256(&request.public_key_der());
        MachineCaller {
            id: who.name.as_str().parse().unwrap(),
            key_sha256,
            not_after_s: i64::MAX,
            certificate: [].into(),
            address: None,
        }
    };
    let id = caller(&fra).id;
    process.reports.take(&id, &"fra".parse().unwrap(), Report::default(), |_| true).unwrap();
    let refused = process.cluster_ca.start("eve", false, true).await.unwrap_err();
    assert!(refused.code() == Code::Conflict && refused.detail().contains("fra-1"), "{refused:?}");
    let old = process.tls.authorities();
    assert!(process.cluster_ca.report(&fra.0, &fra.2, &old).renew);
    machines.renew(&caller(&fra), &fra.1.request_der).await.unwrap();
    assert!(!process.cluster_ca.report(&fra.0, &fra.2, &old).renew, "its key is known now");
    let thief = Node::new("edge/fra-1", &process, &world);
    let refused = machines.renew(&caller(&thief), &thief.1.request_der).await.unwrap_err();
    assert_eq!(refused.code(), Code::Forbidden);
    // The other machine is offline. A caller with its name may have made the certificate with the stolen key.
    process.cluster_ca.start("eve", false, true).await.unwrap();
    let refused = machines.renew(&caller(&ams), &ams.1.request_der).await.unwrap_err();
    assert_eq!(refused.code(), Code::Forbidden);
    assert!(!process.cluster_ca.report(&ams.0, &ams.2, &old).renew);
}

#[tokio::test]
async fn a_revoked_machine_that_still_runs_stops_nothing() {
    let world = World::new().await;
    let process = begin(&world).await;
    let fra = Node::new("edge/fra-1", &process, &world);
    let id: MachineId = fra.0.name.as_str().parse().unwrap();
    let key_sha256 = sha256(&CertificateRequest::from_bytes(&fra.1.request_der).unwrap().public_key_der());
    put(&world, Enrolled { id: id.clone(), key_sha256, at_ms: 1 }).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    let old = [process.change(&world).last.to_vec()];
    let is_waited_for = || {
        process.cluster_ca.report(&fra.0, &fra.2, &old);
        let waits = process.cluster_ca.view().change.unwrap().waits_for;
        waits.iter().any(|wait| wait.process.as_deref() == Some("edge/fra-1"))
    };
    assert!(is_waited_for());
    put(&world, Revoked { id, at_ms: 2, reason: "stolen".to_owned() }).await;
    process.settle();
    assert!(!is_waited_for());
}

#[tokio::test]
async fn a_process_that_ends_while_it_moves_the_key_finds_the_right_one() {
    let world = World::new().await;
    let process = begin(&world).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    let (change, directory) = (process.change(&world), world.key_storage_directory());
    let file = |name: &str| directory.join(name);
    let kept = ["ca.pem", "ca.next.pem"].map(|name| (name, fs::read(file(name)).unwrap()));
    process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap();
    assert!(!file("ca.next.sealed").exists() && !file("ca.next.pem").exists());
    // The process ended after it had moved the key, but before it had moved the certificate.
    kept.iter().for_each(|(name, bytes)| fs::write(file(name), bytes).unwrap());
    let begun = begin(&world).await;
    assert_eq!(der(&begun.certifier.ca_pem()), change.next);
    assert!(!file("ca.next.pem").exists() && fs::read(file("ca.pem")).unwrap() != kept[0].1);
    // A process that ended before it deleted the last file does not prevent the next change.
    fs::write(file("ca.next.pem"), &kept[1].1).unwrap();
    let made = begun.certifier.make_next(false).await.unwrap();
    assert_ne!(der(&made.certificate_pem), change.next);
}

#[tokio::test]
async fn a_replica_that_reported_before_the_change_is_waited_for() {
    let world = World::new().await;
    let process = begin(&world).await;
    let [voter, relay] = ["voter/v1", "replica/r1"].map(|who| Node::new(who, &process, &world));
    let old = process.tls.authorities();
    process.cluster_ca.report(&relay.0, &relay.2, &old);
    process.settle();
    for round in 1..=2 {
        process.cluster_ca.start("eve", false, false).await.unwrap();
        let both = process.tls.authorities();
        assert_eq!(both.len(), 2);
        process.cluster_ca.report(&voter.0, &voter.2, &both);
        process.cluster_ca.look().await.unwrap();
        let waits = process.cluster_ca.view().change.unwrap().waits_for;
        assert_eq!(waits.iter().filter_map(|wait| wait.process.as_deref()).collect::<Vec<_>>(), ["replica/r1"]);
        // A report about this change does not count for the next one.
        process.cluster_ca.report(&relay.0, &relay.2, &both);
        if round == 1 {
            process.cluster_ca.cancel("eve").await.unwrap();
        }
    }
    process.cluster_ca.look().await.unwrap();
    assert_eq!(process.change(&world).step(), CaStep::Issue);
    assert_eq!(der(&process.certifier.ca_pem()), process.change(&world).next, "it issues at once");
    assert_eq!(process.cluster_ca.cancel("eve").await.unwrap_err().code(), Code::RotationSwitched);
}

#[tokio::test]
async fn no_process_of_the_authority_decides_for_those_that_report_to_another() {
    let world = World::new().await;
    let (one, other) = (begin_as("one", &world).await, begin_as("other", &world).await);
    let [voter, relay] = ["voter/v1", "replica/r1"].map(|who| Node::new(who, &one, &world));
    let old = one.tls.authorities();
    one.cluster_ca.start("eve", false, false).await.unwrap();
    let both = one.tls.authorities();
    one.settle();
    other.settle();
    other.cluster_ca.report(&voter.0, &voter.2, &both);
    other.cluster_ca.report(&relay.0, &relay.2, &old);
    other.tls.reload().unwrap();
    other.cluster_ca.look().await.unwrap();
    one.cluster_ca.report(&voter.0, &voter.2, &both);
    one.cluster_ca.look().await.unwrap();
    assert_eq!(one.change(&world).step(), CaStep::Trust);
    let message = one.cluster_ca.finish("eve", None).await.unwrap_err();
    assert!(message.detail().contains("another process of the authority: 1"), "{}", message.detail());
    other.cluster_ca.report(&relay.0, &relay.2, &both);
    other.cluster_ca.look().await.unwrap();
    assert_eq!(one.change(&world).step(), CaStep::Issue);
}

#[tokio::test]
async fn a_new_ca_whose_key_is_lost_never_issues_and_is_given_up() {
    let world = World::new().await;
    let process = begin(&world).await;
    process.cluster_ca.start("eve", false, false).await.unwrap();
    let lost = process.change(&world);
    // As after a restore of the issuer's directory.
    for name in ["ca.next.pem", "ca.next.sealed"] {
        fs::remove_file(world.key_storage_directory().join(name)).unwrap();
    }
    let refused = process.cluster_ca.finish("eve", Some(CaStep::Trust)).await.unwrap_err();
    assert!(refused.advice().unwrap().contains("rotate ca cancel"), "{refused:?}");
    assert_eq!(process.change(&world).step(), CaStep::Trust);
    let view = process.cluster_ca.cancel("eve").await.unwrap();
    assert_eq!(view.change.unwrap().step, "cancelled");
    assert_eq!(process.tls.authorities(), [lost.last.to_vec()]);
    process.cluster_ca.start("eve", false, false).await.unwrap();
    assert_ne!(process.change(&world).next, lost.next);
}
