//! Certificates of a simulated cluster: the same bytes for the same names.
//!
//! The keys are Ed25519 keys that are derived from the names, so they do not depend on the order of other events.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use cinnabar_runtime::{Clock, ClusterId, Role, Tls, TlsFiles};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, SanType, SerialNumber,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

/// The cluster of every simulation.
pub const CLUSTER: &str = "sim";
/// DER header before the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A certificate authority, and the directory for the files that it issues.
pub struct Certificates {
    issuer: Issuer<'static, KeyPair>,
    directory: tempfile::TempDir,
    cluster: ClusterId,
}

fn key(name: &str) -> anyhow::Result<KeyPair> {
    let der = [&PKCS8[..], blake3::hash(name.as_bytes()).as_bytes()].concat();
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ED25519)?)
}

fn params(name: &str, uri: String) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2040, 1, 1);
    let mut serial = [0; 16];
    serial.copy_from_slice(&blake3::hash(uri.as_bytes()).as_bytes()[..16]);
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    Ok(params)
}

impl Certificates {
    /// Creates a certificate authority.
    pub fn new() -> anyhow::Result<Self> {
        let mut params = params("authority", format!("spiffe://{CLUSTER}"))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = key("authority")?;
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("ca.pem"), params.self_signed(&key)?.pem())?;
        Ok(Self { issuer: Issuer::new(params, key), directory, cluster: CLUSTER.parse()? })
    }

    /// Makes every process trust another CA of the cluster, too. Call it before any process starts.
    ///
    /// # Errors
    /// The system's.
    pub fn trust(&self, ca_pem: &str) -> std::io::Result<()> {
        std::fs::write(self.path("ca.pem"), self.trusted()? + ca_pem)
    }

    /// The CAs that all processes trust, PEM.
    ///
    /// # Errors
    /// The system's.
    pub fn trusted(&self) -> std::io::Result<String> {
        std::fs::read_to_string(self.path("ca.pem"))
    }

    fn path(&self, file: &str) -> PathBuf {
        Path::join(self.directory.path(), file)
    }

    /// Issues a certificate, and writes it to the paths in [`TlsFiles`].
    pub fn issue(&self, role: Role, name: &str) -> anyhow::Result<TlsFiles> {
        let mut params = params(name, format!("spiffe://{CLUSTER}/{role}/{name}"))?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = key(&format!("{role}/{name}"))?;
        let files = TlsFiles {
            ca: self.path("ca.pem"),
            cert: self.path(&format!("{role}-{name}.pem")),
            key: self.path(&format!("{role}-{name}.key")),
        };
        std::fs::write(&files.cert, params.signed_by(&key, &self.issuer)?.pem())?;
        std::fs::write(&files.key, key.serialize_pem())?;
        private(&files.key)?;
        Ok(files)
    }

    /// Issues a certificate, and loads it.
    pub fn tls(&self, role: Role, name: &str, clock: Arc<dyn Clock>) -> anyhow::Result<Arc<Tls>> {
        let files = self.issue(role, name)?;
        Tls::load(&files, &self.cluster, clock).context("a simulated certificate")
    }
}

/// Makes a file readable for its owner only.
///
/// # Errors
/// The system's.
pub fn private(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
}
