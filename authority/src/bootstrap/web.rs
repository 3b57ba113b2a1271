//! The certificate of the authority's HTTPS: created here with a separate CA, or read from the files that the plan
//! names.
//!
//! Invariant: the key of that CA exists only in memory, and only until the certificate is issued.

use std::path::Path;

use cinnabar_runtime::Env;
use cinnabar_runtime::file::read_bounded;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use time::{Duration, OffsetDateTime};
use webpki::EndEntityCert;
use zeroize::Zeroizing;

use crate::limits::PEM_BYTES_MAX;
use crate::server::https::{Https, HttpsFiles};

/// Validity of a certificate that is created here, in days: the longest that common clients accept from a private CA.
pub const WEB_DAYS: u32 = 825;

/// A certificate for a TLS server.
pub struct WebCertificate {
    /// The certificate and its intermediate ones, PEM.
    pub chain_pem: String,
    /// Its private key, PEM.
    pub key_pem: Zeroizing<String>,
    /// The CA that clients must trust, PEM; `None` if they trust the issuer already.
    pub ca_pem: Option<String>,
}

impl WebCertificate {
    /// Creates a certificate for a host name or an address.
    ///
    /// # Errors
    /// The library's error.
    pub fn make(name: &str, env: &Env) -> Result<Self, rcgen::Error> {
        let now = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(env.clock.unix_ms());
        let params = |names: Vec<String>, common_name: String| {
            let mut params = CertificateParams::new(names)?;
            // Clocks of clients may be behind ours.
            params.not_before = now - Duration::hours(1);
            params.not_after = now + Duration::days(WEB_DAYS.into());
            params.distinguished_name.push(DnType::CommonName, common_name);
            Ok::<_, rcgen::Error>(params)
        };
        let mut authority = params(Vec::new(), format!("CA of {name}"))?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let ca_pem = authority.self_signed(&authority_key)?.pem();
        let mut server = params(vec![name.to_owned()], name.to_owned())?;
        server.is_ca = IsCa::ExplicitNoCa;
        server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        server.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let issued = server.signed_by(&key, &Issuer::new(authority, authority_key))?;
        let key_pem = Zeroizing::new(key.serialize_pem());
        Ok(Self { chain_pem: issued.pem(), key_pem, ca_pem: Some(ca_pem) })
    }

    /// Reads a certificate from files as the authority does at its start, and checks that it is for this name.
    ///
    /// # Errors
    /// The file or the field, and how to correct it.
    pub fn read(name: &str, cert: &Path, key: &Path, env: &Env) -> Result<Self, String> {
        let files = HttpsFiles { cert: cert.to_owned(), key: key.to_owned() };
        Https::load(files, env.clock.clone()).map_err(|error| format!("authority.cert, authority.key: {error}"))?;
        let text = |path: &Path| {
            let wrong = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
            let bytes = read_bounded(path, PEM_BYTES_MAX).map_err(|error| wrong(&error))?;
            String::from_utf8(bytes).map_err(|_| wrong(&"not text"))
        };
        let (chain_pem, key_pem) = (text(cert)?, Zeroizing::new(text(key)?));
        let leaf = CertificateDer::from_pem_slice(chain_pem.as_bytes()).map_err(|error| error.to_string())?;
        // Otherwise the first machine would refuse it, after all hosts are installed.
        if x509_parser::parse_x509_certificate(&leaf).is_ok_and(|(_, parsed)| parsed.is_ca()) {
            let hint = "`openssl req -x509` needs `-addext basicConstraints=critical,CA:FALSE`";
            return Err(format!("authority.cert: {} is a CA certificate, not a server's; {hint}", cert.display()));
        }
        let host = ServerName::try_from(name).map_err(|_| format!("authority.name: `{name}` is not a host name"))?;
        let fits = EndEntityCert::try_from(&leaf).and_then(|leaf| leaf.verify_is_valid_for_subject_name(&host));
        fits.map_err(|_| format!("authority.cert: {} is not a server certificate for {name}", cert.display()))?;
        Ok(Self { chain_pem, key_pem, ca_pem: None })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_generated_certificate_is_accepted_only_for_its_name() {
        let (directory, env) = (tempfile::tempdir().unwrap(), Env::system());
        let [cert, key] = ["web.pem", "web.key"].map(|name| directory.path().join(name));
        for (name, other) in [("keys.example", "other.example"), ("127.0.0.1", "127.0.0.2")] {
            let made = WebCertificate::make(name, &env).unwrap();
            fs::write(&cert, &made.chain_pem).unwrap();
            fs::write(&key, &made.key_pem).unwrap();
            assert!(WebCertificate::read(name, &cert, &key, &env).unwrap().ca_pem.is_none());
            let refused = WebCertificate::read(other, &cert, &key, &env).map(drop).unwrap_err();
            assert!(refused.contains(&format!("is not a server certificate for {other}")), "{refused}");
        }
    }

    #[test]
    fn a_ca_certificate_is_refused_with_the_option_for_openssl() {
        let (directory, pair) =
            (tempfile::tempdir().unwrap(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let [cert, key] = ["web.pem", "web.key"].map(|name| directory.path().join(name));
        let mut params = CertificateParams::new(["keys.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(&cert, params.self_signed(&pair).unwrap().pem()).unwrap();
        fs::write(&key, pair.serialize_pem()).unwrap();
        let refused = WebCertificate::read("keys.example", &cert, &key, &Env::system()).map(drop).unwrap_err();
        assert!(refused.contains("CA:FALSE"), "{refused}");
    }
}
