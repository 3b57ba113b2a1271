//! Signature schemes with their numbers in TLS.
//!
//! Invariant: there are only schemes that a TLS server needs for its signatures. There is no raw RSA and no decryption.

/// A TLS SignatureScheme that this system supports, RFC 8446 section 4.2.3. PKCS #1 is for TLS 1.2 only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
#[allow(missing_docs, reason = "the names are the RFC's")]
#[display("{}", self.as_str())]
#[repr(u16)]
pub enum Scheme {
    RsaPkcs1Sha256 = 0x0401,
    RsaPkcs1Sha384 = 0x0501,
    RsaPkcs1Sha512 = 0x0601,
    EcdsaSecp256r1Sha256 = 0x0403,
    EcdsaSecp384r1Sha384 = 0x0503,
    /// Only in TLS 1.2, where it names no curve: there are no P-521 keys.
    EcdsaSecp521r1Sha512 = 0x0603,
    RsaPssRsaeSha256 = 0x0804,
    RsaPssRsaeSha384 = 0x0805,
    RsaPssRsaeSha512 = 0x0806,
    Ed25519 = 0x0807,
}

/// Hash function of a scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the names are FIPS 180-4's")]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
    /// The scheme signs the message itself.
    None,
}

impl Hash {
    /// Length of a digest in bytes; none if the scheme takes no digest.
    pub const fn bytes(self) -> Option<usize> {
        match self {
            Self::Sha256 => Some(32),
            Self::Sha384 => Some(48),
            Self::Sha512 => Some(64),
            Self::None => None,
        }
    }
}

impl Scheme {
    /// Every scheme.
    pub const ALL: [Self; 10] = [
        Self::RsaPkcs1Sha256,
        Self::RsaPkcs1Sha384,
        Self::RsaPkcs1Sha512,
        Self::EcdsaSecp256r1Sha256,
        Self::EcdsaSecp384r1Sha384,
        Self::EcdsaSecp521r1Sha512,
        Self::RsaPssRsaeSha256,
        Self::RsaPssRsaeSha384,
        Self::RsaPssRsaeSha512,
        Self::Ed25519,
    ];

    /// The number in TLS.
    pub const fn code(self) -> u16 {
        self as u16
    }

    /// The scheme with this number; none if it is not supported.
    pub fn from_code(code: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|scheme| u32::from(scheme.code()) == code)
    }

    /// Is it a scheme of ECDSA?
    pub const fn is_ecdsa(self) -> bool {
        matches!(self, Self::EcdsaSecp256r1Sha256 | Self::EcdsaSecp384r1Sha384 | Self::EcdsaSecp521r1Sha512)
    }

    /// The hash function.
    pub const fn hash(self) -> Hash {
        match self {
            Self::RsaPkcs1Sha256 | Self::EcdsaSecp256r1Sha256 | Self::RsaPssRsaeSha256 => Hash::Sha256,
            Self::RsaPkcs1Sha384 | Self::EcdsaSecp384r1Sha384 | Self::RsaPssRsaeSha384 => Hash::Sha384,
            Self::RsaPkcs1Sha512 | Self::EcdsaSecp521r1Sha512 | Self::RsaPssRsaeSha512 => Hash::Sha512,
            Self::Ed25519 => Hash::None,
        }
    }

    /// Name in metrics and logs: that of the RFC.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RsaPkcs1Sha256 => "rsa_pkcs1_sha256",
            Self::RsaPkcs1Sha384 => "rsa_pkcs1_sha384",
            Self::RsaPkcs1Sha512 => "rsa_pkcs1_sha512",
            Self::EcdsaSecp256r1Sha256 => "ecdsa_secp256r1_sha256",
            Self::EcdsaSecp384r1Sha384 => "ecdsa_secp384r1_sha384",
            Self::EcdsaSecp521r1Sha512 => "ecdsa_secp521r1_sha512",
            Self::RsaPssRsaeSha256 => "rsa_pss_rsae_sha256",
            Self::RsaPssRsaeSha384 => "rsa_pss_rsae_sha384",
            Self::RsaPssRsaeSha512 => "rsa_pss_rsae_sha512",
            Self::Ed25519 => "ed25519",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_the_rfcs_and_read_back() {
        for scheme in Scheme::ALL {
            assert_eq!(Scheme::from_code(scheme.code().into()), Some(scheme));
        }
        assert_eq!(Scheme::from_code(0x0804), Some(Scheme::RsaPssRsaeSha256));
        // SHA-1, DSA and numbers that are not assigned.
        for code in [0, 0x0201, 0x0203, 0x0402, 0x0808, 0x1_0804] {
            assert_eq!(Scheme::from_code(code), None, "{code:#x}");
        }
    }
}
