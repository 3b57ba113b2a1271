//! Passphrases and operators' keys that open sealed keys, in requests over the control socket. Wiped when they are
//! dropped.

use base64ct::{Base64, Encoding as _};
use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::OperatorSecretKey;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use zeroize::Zeroizing;

use crate::directory::Opener;

/// Passphrase or key that opens a sealed key.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential {
    /// A passphrase.
    Passphrase(EncodedSecret),
    /// The text of an operator's secret key.
    OperatorKey(EncodedSecret),
}

impl Credential {
    /// Calls `use_opener` with the passphrase or key.
    ///
    /// # Errors
    /// Errors of `use_opener`, and an error for a text that is no operator's key.
    pub fn open<T>(&self, use_opener: impl FnOnce(Opener<'_>) -> Result<T, String>) -> Result<T, String> {
        match self {
            Self::Passphrase(text) => use_opener(Opener::Passphrase(&text.to_secret())),
            Self::OperatorKey(text) => {
                let key = OperatorSecretKey::from_text(&text.to_secret()).map_err(|error| error.to_string())?;
                use_opener(Opener::Operator(&key))
            }
        }
    }
}

/// A passphrase or a private key in a message; wiped when it is dropped.
#[derive(derive_more::Debug)]
#[debug("EncodedSecret(redacted)")]
pub struct EncodedSecret(Zeroizing<String>);

impl Serialize for EncodedSecret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&Zeroizing::new(Base64::encode_string(self.0.as_bytes())))
    }
}

impl<'de> Deserialize<'de> for EncodedSecret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let encoded = <&str>::deserialize(deserializer)?;
        let text = Base64::decode_vec(encoded).map(Zeroizing::new).map_err(de::Error::custom)?;
        std::str::from_utf8(&text).map(|text| Self::new(text.to_owned())).map_err(de::Error::custom)
    }
}

impl EncodedSecret {
    /// The text as secret bytes.
    pub fn to_secret(&self) -> SecretBytes {
        SecretBytes::new(self.0.as_bytes().to_vec())
    }

    /// The text itself.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Copies a passphrase or a key's text.
    ///
    /// # Errors
    /// Message for the operator if it is not UTF-8.
    pub fn of(secret: &SecretBytes) -> Result<Self, &'static str> {
        let text = std::str::from_utf8(secret.expose()).map_err(|_| "the passphrase is not text")?;
        Ok(Self::new(text.to_owned()))
    }

    /// Takes ownership of a text.
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }
}
