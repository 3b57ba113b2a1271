//! Renewal of certificates: which ones are renewed, and for which callers.

use cinnabar_abe::seal::OperatorSecretKey;
use cinnabar_issuer::key_storage::CaSource;
use cinnabar_issuer::testing::{TestIssuer, new_system};
use cinnabar_runtime::pki::{CertificateAuthority, Issued, NewKey, Validity};
use cinnabar_runtime::random::generator;
use cinnabar_runtime::{Revocation, TlsFiles};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tempfile::TempDir;

use super::*;

/// Usual lifetime of a certificate, in days.
const WEEK: i64 = 7;

struct World {
    ca: Arc<CertificateAuthority>,
    renewals: Renewals,
    _issuer: TestIssuer,
    _directory: TempDir,
}

/// An identity with its certificate and key.
struct Subject(Identity, Issued);

impl World {
    async fn new() -> Self {
        let (env, directory) = (Env::system(), tempfile::tempdir().unwrap());
        let cluster = "prod".parse().unwrap();
        let ca = Arc::new(CertificateAuthority::create(&cluster, days(&env, -90, 90), &*env.rng).unwrap());
        let place = |name: &str| directory.path().join(name);
        let files = TlsFiles { ca: place("ca.pem"), cert: place("us.pem"), key: place("us.key") };
        ca.write(&files.ca, &place("ca.key"), false).unwrap();
        let us = "spiffe://prod/authority/us".parse().unwrap();
        let issued = ca.issue(&us, &[], days(&env, 0, WEEK), &*env.rng).unwrap();
        issued.write(&files.cert, &files.key, false).unwrap();
        let tls = Tls::load(&files, &cluster, env.clock.clone()).unwrap();
        let audit = Arc::new(Audit::open(&place("audit.log"), &cluster, env.clock.clone()).unwrap());
        let operator = OperatorSecretKey::generate(&mut generator(&*env.rng).unwrap());
        new_system(&place("keys"), &cluster, CaSource::Existing(&ca), &operator, &env);
        let issuer = TestIssuer::start(&place("keys/issuer"), &operator, &env).await;
        let certifier = Arc::new(Certifier::new(issuer.remote.clone(), issuer.directory.clone()).unwrap());
        let renewals = Arc::into_inner(Renewals::new(certifier, tls, audit, env)).unwrap();
        Self { ca, renewals, _issuer: issuer, _directory: directory }
    }

    /// An identity whose certificate is valid from one day to another, counted from now.
    fn subject(&self, who: &str, from: i64, to: i64) -> Subject {
        let (env, identity) = (&self.renewals.env, format!("spiffe://prod/{who}").parse().unwrap());
        let issued = self.ca.issue(&identity, &[], days(env, from, to), &*env.rng).unwrap();
        Subject(identity, issued)
    }

    /// Renews a certificate over a connection that was opened with the same or another one.
    async fn renew(&self, by: &Subject, whose: &Subject) -> Result<(), String> {
        let request = RenewCertificateRequest {
            certificate_request: NewKey::request_again(&whose.1.key_pem).unwrap(),
            certificate: if std::ptr::eq(by, whose) { Vec::new() } else { whose.der() },
        };
        let mut request = Request::new(request);
        let (identity, certificate) = (Some(by.0.clone()), Some(Arc::from(by.der())));
        request.extensions_mut().insert(PeerInfo { identity, certificate, peer_addr: None });
        let renewed = self.renewals.renew_certificate(request).await.map_err(|status| status.message().to_owned())?;
        let renewed = CertificateDer::from_pem_slice(renewed.into_inner().certificate_pem.as_bytes()).unwrap();
        let now_ms = self.renewals.env.clock.unix_ms();
        assert_eq!(self.renewals.tls.identify(&renewed, now_ms).unwrap(), whose.0, "the same name and role");
        Ok(())
    }

    async fn refused(&self, by: &Subject, whose: &Subject, why: &str) {
        let message = self.renew(by, whose).await.unwrap_err();
        assert!(message.contains(why), "{message}");
    }
}

impl Subject {
    fn der(&self) -> Vec<u8> {
        CertificateDer::from_pem_slice(self.1.certificate_pem.as_bytes()).unwrap().to_vec()
    }
}

fn days(env: &Env, from: i64, to: i64) -> Validity {
    let now_s = i64::try_from(env.clock.unix_ms() / 1000).unwrap();
    let second = |day: i64| u64::try_from(now_s + day * 24 * 3600).unwrap();
    Validity { not_before_s: second(from), not_after_s: second(to) }
}

#[tokio::test]
async fn an_expired_certificate_is_renewed_only_for_a_node_itself_or_for_a_valid_operator() {
    let world = World::new().await;
    let (voter, operator) = (world.subject("voter/v1", -8, -1), world.subject("operator/alice", -8, -1));
    let (late, too_late) = (world.subject("replica/r1", -36, -29), world.subject("replica/r2", -38, -31));
    world.renew(&late, &late).await.unwrap();
    world.refused(&too_late, &too_late, "expired").await;
    world.refused(&operator, &operator, "expired").await;
    world.refused(&operator, &voter, "expired").await;
    let bob = world.subject("operator/bob", 0, WEEK);
    world.renew(&bob, &voter).await.unwrap();
    world.refused(&bob, &world.subject("voter/v2", -38, -31), "expired").await;
}

#[tokio::test]
async fn a_one_day_operator_cannot_extend_access_by_renewal() {
    let world = World::new().await;
    let (helper, operator) = (world.subject("operator/helper", 0, 1), world.subject("operator/alice", 0, WEEK));
    world.refused(&helper, &helper, "less than 7 days").await;
    // The same certificate, sent as if it were another's.
    let again = world.subject("operator/helper", 0, 1);
    world.refused(&helper, &again, "less than 7 days").await;
    world.renew(&operator, &helper).await.unwrap();
    world.renew(&operator, &operator).await.unwrap();
    let voter = world.subject("voter/v1", 0, 1);
    world.renew(&voter, &voter).await.unwrap();
    world.refused(&voter, &voter, "a moment ago").await;
}

#[tokio::test]
async fn nobody_renews_a_revoked_certificate_or_a_machines_or_with_another_key() {
    let world = World::new().await;
    let (voter, operator) = (world.subject("voter/v1", -1, WEEK), world.subject("operator/alice", 0, WEEK));
    world.refused(&operator, &world.subject("edge/e1", 0, WEEK), "edge machine's").await;
    world.refused(&voter, &world.subject("voter/v2", 0, WEEK), "only an operator").await;
    let Subject(identity, mut mixed) = world.subject("voter/v3", 0, WEEK);
    mixed.key_pem = voter.1.key_pem.clone();
    world.refused(&operator, &Subject(identity, mixed), "another key").await;
    let issued_before_ms = world.renewals.env.clock.unix_ms();
    let revocation = Revocation { role: Role::Voter, name: "v1".parse().unwrap(), issued_before_ms };
    world.renewals.tls.revocations().replace([revocation]);
    world.refused(&voter, &voter, "revoked").await;
    world.refused(&operator, &voter, "revoked").await;
}

#[tokio::test]
async fn before_the_store_is_read_only_unrevoked_voters_of_the_issuing_ca_are_renewed() {
    let mut world = World::new().await;
    let stolen = Revocation { role: Role::Voter, name: "stolen".parse().unwrap(), issued_before_ms: u64::MAX };
    world.renewals = Arc::into_inner(world.renewals.early(vec![stolen])).unwrap();
    let (voter, operator) = (world.subject("voter/v1", -8, -1), world.subject("operator/alice", 0, WEEK));
    world.renew(&voter, &voter).await.unwrap();
    world.renew(&operator, &world.subject("voter/v2", -8, -1)).await.unwrap();
    for who in ["voter/stolen", "operator/bob", "replica/r1"] {
        world.refused(&operator, &world.subject(who, -8, -1), "waits for the store").await;
    }
    let env = &world.renewals.env;
    let other = CertificateAuthority::create(world.ca.cluster(), days(env, -90, 90), &*env.rng).unwrap();
    let old = Subject(voter.0.clone(), other.issue(&voter.0, &[], days(env, -8, -1), &*env.rng).unwrap());
    assert!(world.renewals.check_early(&old.0, &old.der()).is_err());
}
