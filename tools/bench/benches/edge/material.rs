//! Input of the measurements: a CA, a signer of records, and customers' certificates with real keys. They are in a
//! directory, so that all processes of the benchmark use the same ones.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_abe::Policy;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::keyspace::RecordKey;
use cinnabar_authority_api::records::{
    Cert, Content, Issued, KeyType, Machine, MachineState, PolicyIdField, PolicyRef, Signer as RecordSigner,
};
use cinnabar_authority_api::{CertId, Checked, Generation, MachineId, PolicyKeyVersion, Verifier};
use cinnabar_edge::record_index::{CertRef, CertView, MachineView};
use cinnabar_edge::signer::SigningKey;
use cinnabar_edge_api::limits::BUDGET_DEFAULT;
use cinnabar_edge_api::proto::{Certificate, KeyKind};
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_runtime::env::{SystemClock, SystemRng};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Clock, ClusterId, Env, Tls, TlsFiles};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256,
    PKCS_RSA_SHA256, PublicKeyData, RsaKeySize,
};

use crate::Fallible;

/// The cluster's name.
const CLUSTER: &str = "bench";
/// The zone of all certificates.
const ZONE: &str = "shop";
/// The node that local services call, in the data center `near`.
pub const NEAR: &str = "near";
/// The node from which `near` requests signatures, in the data center `far`.
pub const FAR: &str = "far";
/// Customers' certificates: number, name, whether the key is RSA, and the node that holds the key.
pub const CUSTOMERS: [(u8, &str, bool, &str); 4] = [
    (1, "local-p256.example", false, NEAR),
    (2, "local-rsa.example", true, NEAR),
    (3, "far-p256.example", false, FAR),
    (4, "far-rsa.example", true, FAR),
];

/// A customer's certificate.
pub struct Customer {
    /// Its name.
    pub hostname: &'static str,
    /// The node that holds its key.
    pub held_by: &'static str,
    /// The certificate as the terminator receives it.
    pub shown: Certificate,
    /// The key.
    pub key: Arc<SigningKey>,
    view: CertRef,
    scheme: Scheme,
}

/// Certificates, keys and records for the measurements.
pub struct Material {
    /// Its directory.
    pub directory: PathBuf,
    /// The certificate that visitors trust.
    pub root: Vec<u8>,
    /// The customers, in the order of [`CUSTOMERS`].
    pub customers: Vec<Customer>,
    cluster: ClusterId,
    pki: CertificateAuthority,
    records: RecordSigningKey,
}

impl Material {
    /// Creates the material in a directory.
    pub fn create(directory: &Path) -> Fallible<Self> {
        let validity = Validity::days(9, SystemClock.unix_ms());
        let pki = CertificateAuthority::create(&CLUSTER.parse()?, validity, &SystemRng)?;
        pki.write(&directory.join("ca.pem"), &directory.join("ca.key"), false)?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "measured");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)?;
        std::fs::write(directory.join("root.der"), issuer.der())?;
        for (_, hostname, rsa, _) in CUSTOMERS {
            let key = match rsa {
                true => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048)?,
                false => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?,
            };
            let leaf = CertificateParams::new(vec![hostname.to_owned()])?.signed_by(&key, &issuer)?;
            std::fs::write(directory.join(format!("{hostname}.der")), leaf.der())?;
            std::fs::write(directory.join(format!("{hostname}.spki")), key.subject_public_key_info())?;
            std::fs::write(directory.join(format!("{hostname}.pk8")), key.serialized_der())?;
        }
        Self::load(directory)
    }

    /// Reads the material that another process created.
    pub fn load(directory: &Path) -> Fallible<Self> {
        let mut material = Self {
            pki: CertificateAuthority::load(&directory.join("ca.pem"), &directory.join("ca.key"))?,
            root: std::fs::read(directory.join("root.der"))?,
            directory: directory.to_owned(),
            customers: Vec::new(),
            cluster: CLUSTER.parse()?,
            records: RecordSigningKey::from_bytes(&[7; 32]),
        };
        for customer in CUSTOMERS {
            material.customers.push(material.customer(customer)?);
        }
        Ok(material)
    }

    fn customer(&self, (n, hostname, rsa, held_by): (u8, &'static str, bool, &'static str)) -> Fallible<Customer> {
        let file = |ending: &str| std::fs::read(self.directory.join(format!("{hostname}.{ending}")));
        let policy = Policy::parse("country: DE")?;
        let key_type = if rsa { KeyType::Rsa(2048) } else { KeyType::P256 };
        let spki = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &file("spki")?);
        let cert = Cert {
            zone: ZONE.parse()?,
            id: format!("{n:032x}").parse()?,
            chain: vec![file("der")?.into(), self.root.clone().into()],
            hostnames: vec![hostname.parse()?],
            key_type,
            spki_sha256: spki.as_ref().try_into()?,
            policy: PolicyRef { id: PolicyIdField(policy.id(CLUSTER.as_bytes())), version: PolicyKeyVersion::FIRST },
            policy_text: String::new(),
            // Only the form is valid: nodes of the benchmark get the keys directly, and measure the steps after
            // unwrapping.
            wrapped_key: [&[1][..], &[9; 96]].concat().into(),
            served_by: None,
            created_ms: 1,
            uploaded_ms: 1,
            sent: Default::default(),
            tls: Default::default(),
            earlier: Vec::new(),
        };
        let shown = Certificate {
            zone: ZONE.to_owned(),
            id: cert.id.to_string(),
            version: 1,
            kind: if rsa { KeyKind::Rsa } else { KeyKind::Ecdsa }.into(),
            chain: cert.chain.clone(),
            spki_sha256: Bytes::copy_from_slice(&cert.spki_sha256),
            serves: hostname.to_owned(),
            ..Certificate::default()
        };
        let view = Arc::new(CertView {
            cert: self.checked(cert, 1)?,
            policy,
            served_by: None,
            valid_s: (0, u64::MAX),
            key_server: None,
        });
        let key = Arc::new(SigningKey::from_pkcs8(&file("pk8")?)?);
        let scheme = if rsa { Scheme::RsaPssRsaeSha256 } else { Scheme::EcdsaSecp256r1Sha256 };
        Ok(Customer { hostname, held_by, shown, key, view, scheme })
    }

    /// Signs a record and verifies it, as after a read from a store.
    fn checked<T: Content>(&self, content: T, version: u64) -> Fallible<Checked<T>> {
        let key: RecordKey = content.key();
        let signer = RecordSigner { cluster: &self.cluster, key: &self.records };
        let bytes = signer.sign(content, version, SystemClock.unix_ms())?;
        let verifier = Verifier::new(self.cluster.clone(), self.records.verifying_key());
        verifier.read::<T>(&key.to_bytes(), &bytes)?.live().ok_or_else(|| "a record that was just made is gone".into())
    }

    /// The certificates' records.
    pub fn certs(&self) -> Fallible<HashMap<CertId, CertRef>> {
        let one = |customer: &Customer| Ok((customer.shown.id.parse()?, customer.view.clone()));
        self.customers.iter().map(one).collect()
    }

    /// The machines' records.
    pub fn machines(&self) -> Fallible<HashMap<MachineId, Arc<MachineView>>> {
        let mut machines = HashMap::new();
        for (n, name) in [NEAR, FAR].into_iter().enumerate() {
            let machine = Machine {
                id: name.parse()?,
                data_center: name.parse()?,
                issued: vec![Issued {
                    generation: Generation::FIRST,
                    attributes: vec![("country".to_owned(), "DE".to_owned())],
                }],
                address: String::new(),
                state: MachineState::Live,
            };
            let id = machine.id.clone();
            machines.insert(id, Arc::new(MachineView::new(self.checked(machine, 100 + n as u64)?)?));
        }
        Ok(machines)
    }

    /// A node's certificate.
    pub fn tls(&self, name: &str) -> Fallible<Arc<Tls>> {
        let validity = Validity::days(1, SystemClock.unix_ms());
        let identity = format!("spiffe://{CLUSTER}/edge/{name}");
        let issued = self.pki.issue(&identity.parse()?, &[], validity, &SystemRng)?;
        let path = |end: &str| self.directory.join(format!("{name}.{end}"));
        issued.write(&path("pem"), &path("key"), true)?;
        let files = TlsFiles { ca: self.directory.join("ca.pem"), cert: path("pem"), key: path("key") };
        Ok(Tls::load(&files, &self.cluster, Env::system().clock)?)
    }
}

impl Customer {
    /// A request for a signature with its key.
    pub fn request(&self) -> SignRequest {
        SignRequest {
            id: 0,
            zone: ZONE.to_owned(),
            certificate: self.shown.id.clone(),
            spki_sha256: self.view.cert.spki_sha256,
            scheme: self.scheme,
            input: Input::certificate_verify(&[7; 32]),
            budget: BUDGET_DEFAULT,
            client: None,
            traceparent: String::new(),
        }
    }
}
