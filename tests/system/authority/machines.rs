//! Machines of a real authority: enrolled with a token, and given their keys over their own connection.

use std::fs;
use std::path::PathBuf;

use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::Verifier;
use cinnabar_authority_api::client::{MachineClient, MachineKey};
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use rcgen::{CertificateParams, KeyPair};

use super::fixture::Fixture;

/// An enrolled machine.
pub struct Machine {
    /// Its certificate and key.
    pub files: TlsFiles,
    /// Verifier of records, with the pins from its token.
    pub verifier: Verifier,
}

impl Machine {
    /// Enrols a machine of the inventory.
    pub fn enrol(fixture: &Fixture, id: &str) -> Self {
        let grant = fixture.operate(&["machine", "token", id]).unwrap();
        let token = EnrolmentToken::parse(grant["token"].as_str().unwrap()).unwrap();
        assert_eq!(token.machine.as_str(), id);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        // The authority ignores the names in a certificate request.
        let mut params = CertificateParams::new(vec!["evil.example".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "voter1");
        let csr = params.serialize_request(&key).unwrap().pem().unwrap();
        let body = serde_json::json!({ "token": token.secret.as_str(), "csr": csr });
        let answer = fixture.post("/v1/enrol", &body).unwrap();
        assert!(fixture.post("/v1/enrol", &body).is_err(), "a token lets one machine in, once");
        let write = |name: String, text: &str| -> PathBuf {
            let path = fixture.directory.join(name);
            fs::write(&path, text).unwrap();
            path
        };
        let files = TlsFiles {
            ca: write(format!("{id}.ca.pem"), answer["ca"].as_str().unwrap()),
            cert: write(format!("{id}.pem"), answer["certificate"].as_str().unwrap()),
            key: write(format!("{id}.key"), &key.serialize_pem()),
        };
        Self { files, verifier: Verifier::new(token.cluster.clone(), token.record_key) }
    }

    /// Its client of the authority.
    pub fn client(&self, fixture: &Fixture) -> MachineClient {
        let env = Env::system();
        let tls = Tls::load_client(&self.files, env.clock.clone()).unwrap();
        MachineClient::new(tls.channel(&fixture.listen.to_string(), &[Role::Authority], None, env.net))
    }

    /// Fetches its keys.
    pub fn keys(&self, fixture: &Fixture) -> Result<Vec<MachineKey>, String> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(async { self.client(fixture).keys().await.map_err(|error| error.to_string()) })
    }

    /// Its key of generation 1.
    pub fn key(&self, fixture: &Fixture) -> AttributeKey {
        AttributeKey::from_bytes(self.keys(fixture).unwrap()[0].key.expose()).unwrap()
    }
}

#[test]
fn a_machine_gets_the_attributes_of_the_inventory_and_only_while_the_keys_are_open() {
    let mut fixture = Fixture::running(51);
    let machine = Machine::enrol(&fixture, "fra-1");
    let sealed = machine.keys(&fixture).unwrap_err();
    assert!(sealed.contains("[sealed]"), "{sealed}");
    fixture.unseal();
    let key = machine.key(&fixture);
    let attributes = key.attributes();
    for (label, value) in
        [("country", "DE"), ("dc", "fra"), ("region_EU", "1"), ("region_ENAM", "0"), ("cluster", "test")]
    {
        assert!(attributes.has(label, value), "{label}: {value}");
    }
    assert_eq!(attributes.wildcard_labels().count(), 0);
    let record = fixture.record("machine/fra-1").unwrap();
    let read = machine.verifier.read::<cinnabar_authority_api::records::Machine>(b"machine/fra-1", &record).unwrap();
    let issued = read.as_ref().unwrap().issued[0].attributes().unwrap();
    assert_eq!(issued, *attributes);

    super::operators::tokens(&fixture);
    super::operators::lists(&fixture);
    super::operators::reload(&mut fixture, &machine);
    assert!(fixture.operate(&["machine", "token", "nobody-1"]).is_err(), "not in the inventory");
    let machine = super::revoked::enrols_again(&fixture, machine, "fra-1");
    let revoke = || fixture.operate(&["machine", "revoke", "fra-1", "--reason", "stolen"]).unwrap();
    let revoked = super::revoked::is_cut_off_by(&fixture, &machine, revoke);
    assert_eq!(revoked["machines"][0], "fra-1");
    let refused = machine.keys(&fixture).unwrap_err();
    assert!(refused.contains("[machine-revoked]"), "{refused}");
    assert!(fixture.operate(&["machine", "token", "fra-1"]).is_err(), "there is no way back");
    assert_eq!(fixture.stop(), Some(0));
    fixture.command(&["audit-verify"]).unwrap();
}
