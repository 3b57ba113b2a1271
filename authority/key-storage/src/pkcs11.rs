//! Token keys: passphrases that only a PKCS #11 token, such as a hardware security module or a TPM, can unwrap.
//!
//! Flow: [`TokenKey::create`] wraps a passphrase to an RSA key of the token. `passphrase` recognises its text, and
//! calls [`TokenKey::unwrap`]. Invariant: a new token key has been unwrapped once; a PIN is tried once for each call.
//! Layout: `docs/formats.md#token-key`. Source: RFC 7512 (URI), RFC 8017 section 7.1 (RSA-OAEP).

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use aws_lc_rs::rsa::{self, OaepAlgorithm, OaepPublicEncryptingKey, PublicKeyComponents};
use base64ct::{Base64, Encoding as _};
use cinnabar_abe::SecretBytes;
use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::TokenInfo;
use cryptoki::types::RawAuthPin;
use percent_encoding::percent_decode_str;

/// Start of a token key's text, of any version.
pub const PREFIX: &str = "cinnabar-token-key-";
/// Longest text of a token key: an RSA key of 8,192 bits takes a third of it.
pub const TEXT_BYTES_MAX: usize = 4096;
const URI_BYTES_MAX: usize = 2048;
const VERSION: &str = "1";
const PATH_ATTRIBUTES: [&str; 7] = ["token", "serial", "manufacturer", "model", "object", "id", "type"];
const QUERY_ATTRIBUTES: [&str; 2] = ["module-path", "pin-source"];

/// Error of a token key. None contains a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The URI is malformed or incomplete.
    #[error("PKCS #11 URI: {0}")]
    Uri(String),
    /// The text is not a token key of this version.
    #[error("the token key is damaged, or of another version: restore its file from a copy")]
    Malformed,
    /// The library cannot be loaded, or a call failed.
    #[error("PKCS #11 library {module}: cannot {step}: {reason}")]
    Library {
        /// Path of the library.
        module: String,
        /// The step that failed.
        step: &'static str,
        /// The library's error.
        reason: String,
    },
    /// No token matches the URI, or several do.
    #[error("{matching} tokens match the PKCS #11 URI, of {present:?}: connect the token, or correct `token=`")]
    Token {
        /// Number of matching tokens.
        matching: usize,
        /// Labels of all tokens.
        present: Vec<String>,
    },
    /// The token refused the PIN. Further attempts may lock it.
    #[error("the token refused the PIN ({0:?}): correct it before the next attempt, or the token may lock itself")]
    Pin(RvError),
    /// No private key matches the URI, or several do.
    #[error("{0} private keys of the token match the PKCS #11 URI: name exactly one with `object=` or `id=`")]
    Key(usize),
    /// The key has another type or size.
    #[error("the token's key is not an RSA key of 2048 to 8192 bits: create one that may decrypt")]
    NotRsa,
    /// The key does not decrypt the passphrase.
    #[error(
        "the token's key does not unwrap the passphrase ({0}): it is another key, or may not decrypt with RSA-OAEP"
    )]
    Unwrap(String),
    /// RSA-OAEP has no room for the passphrase.
    #[error("the passphrase is longer than the {0} bytes that the token's key can wrap")]
    TooLong(usize),
}

/// A PKCS #11 URI that names a library, a token and a private key.
#[derive(Debug, Clone)]
pub struct Uri {
    text: String,
    attributes: BTreeMap<String, Vec<u8>>,
}

impl FromStr for Uri {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let wrong = |problem: &str| TokenError::Uri(problem.to_owned());
        let rest = text.strip_prefix("pkcs11:");
        let rest = rest.ok_or_else(|| wrong("write pkcs11:token=LABEL;object=LABEL?module-path=LIBRARY"))?;
        if text.len() > URI_BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(wrong("write at most 2048 characters of ASCII, and a space as %20"));
        }
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut attributes = BTreeMap::new();
        for (part, separator, known) in [(path, ';', &PATH_ATTRIBUTES[..]), (query, '&', &QUERY_ATTRIBUTES[..])] {
            for pair in part.split(separator).filter(|pair| !pair.is_empty()) {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                if name == "pin-value" {
                    return Err(wrong("`pin-value` would store the PIN in the token key: use `pin-source`"));
                }
                if !known.contains(&name) {
                    return Err(wrong(&format!("`{name}` is not supported here: use {}", known.join(", "))));
                }
                if attributes.insert(name.to_owned(), percent_decode_str(value).collect()).is_some() {
                    return Err(wrong(&format!("`{name}` appears twice")));
                }
            }
        }
        let uri = Self { text: text.to_owned(), attributes };
        if !uri.module().starts_with('/') {
            return Err(wrong("add ?module-path= with the absolute path of the token's library"));
        }
        // Otherwise the PIN could go to any token that is connected.
        if uri.get("token").is_none() && uri.get("serial").is_none() {
            return Err(wrong("name the token with `token=` or `serial=`"));
        }
        Ok(uri)
    }
}

impl Uri {
    /// The file with the PIN, if the URI names one.
    pub fn pin_source(&self) -> Option<&Path> {
        self.get("pin-source").map(|source| Path::new(source.strip_prefix("file:").unwrap_or(source)))
    }

    fn module(&self) -> &str {
        self.get("module-path").unwrap_or_default()
    }

    fn get(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.attributes.get(name)?).ok()
    }

    fn matches(&self, token: &TokenInfo) -> bool {
        let found = [token.label(), token.serial_number(), token.manufacturer_id(), token.model()];
        let agrees = |(name, found): (&&str, &str)| self.attributes.get(*name).is_none_or(|is| is == found.as_bytes());
        PATH_ATTRIBUTES.iter().zip(found).all(agrees)
    }

    fn failed(&self, step: &'static str) -> impl FnOnce(Error) -> TokenError {
        move |error| TokenError::Library { module: self.module().to_owned(), step, reason: reason(error) }
    }

    /// Calls `work` with a session and the private key. Afterwards the process is logged out.
    fn with_key<T>(
        &self,
        pin: &SecretBytes,
        work: impl FnOnce(&Session, ObjectHandle) -> Result<T, TokenError>,
    ) -> Result<T, TokenError> {
        let library = Pkcs11::new(self.module()).map_err(self.failed("load it"))?;
        let arguments = CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK);
        library.initialize(arguments).map_err(self.failed("initialise it"))?;
        let result = self.log_in(&library, pin).and_then(|session| work(&session, self.key(&session)?));
        // The session is closed, which has ended the login.
        let _ = library.finalize();
        result
    }

    fn log_in(&self, library: &Pkcs11, pin: &SecretBytes) -> Result<Session, TokenError> {
        let slots = library.get_slots_with_token().map_err(self.failed("list its tokens"))?;
        let tokens = slots.into_iter().filter_map(|slot| Some((slot, library.get_token_info(slot).ok()?)));
        let tokens: Vec<_> = tokens.filter(|(_, token)| token.token_initialized()).collect();
        let matching: Vec<_> = tokens.iter().filter(|(_, token)| self.matches(token)).collect();
        let [(slot, _)] = matching[..] else {
            let present = tokens.iter().map(|(_, token)| token.label().to_owned()).collect();
            return Err(TokenError::Token { matching: matching.len(), present });
        };
        let session = library.open_ro_session(*slot).map_err(self.failed("open a session"))?;
        match session.login_with_raw(UserType::User, &RawAuthPin::new(Box::new(pin.expose().to_vec()))) {
            Ok(()) => Ok(session),
            Err(Error::Pkcs11(reason @ (RvError::PinIncorrect | RvError::PinLenRange | RvError::PinLocked), _)) => {
                Err(TokenError::Pin(reason))
            }
            Err(error) => Err(self.failed("log in")(error)),
        }
    }

    fn key(&self, session: &Session) -> Result<ObjectHandle, TokenError> {
        let mut template = vec![Attribute::Class(ObjectClass::PRIVATE_KEY)];
        template.extend(self.attributes.get("object").cloned().map(Attribute::Label));
        template.extend(self.attributes.get("id").cloned().map(Attribute::Id));
        match session.find_objects(&template).map_err(self.failed("list the keys"))?[..] {
            [key] => Ok(key),
            ref keys => Err(TokenError::Key(keys.len())),
        }
    }
}

/// The hash of RSA-OAEP and of its mask. OAEP needs no resistance to collisions.
#[derive(Debug, Clone, Copy, derive_more::Display)]
enum Hash {
    #[display("rsa-oaep-sha256")]
    Sha256,
    /// For tokens that have no other, such as SoftHSM 2.6.
    #[display("rsa-oaep-sha1")]
    Sha1,
}

impl Hash {
    fn parameters(self) -> (&'static OaepAlgorithm, MechanismType, PkcsMgfType) {
        match self {
            Self::Sha256 => (&rsa::OAEP_SHA256_MGF1SHA256, MechanismType::SHA256, PkcsMgfType::MGF1_SHA256),
            Self::Sha1 => (&rsa::OAEP_SHA1_MGF1SHA1, MechanismType::SHA1, PkcsMgfType::MGF1_SHA1),
        }
    }
}

/// A passphrase that is wrapped to a key of a token. Its text is one line.
#[derive(Debug)]
pub struct TokenKey {
    uri: Uri,
    hash: Hash,
    wrapped: Vec<u8>,
}

impl TokenKey {
    /// Wraps a passphrase to the key that the URI names. The token is not changed. Blocks.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn create(uri: &Uri, pin: &SecretBytes, passphrase: &SecretBytes) -> Result<Self, TokenError> {
        uri.with_key(pin, |session, key| {
            let numbers = session.get_attributes(key, &[AttributeType::Modulus, AttributeType::PublicExponent]);
            let numbers = numbers.map_err(uri.failed("read the public key"))?;
            let public = public_key(&numbers).ok_or(TokenError::NotRsa)?;
            let wrap = |hash: Hash| {
                let (mut wrapped, algorithm) = (vec![0; public.ciphertext_size()], hash.parameters().0);
                let encrypted = public.encrypt(algorithm, passphrase.expose(), &mut wrapped, None);
                encrypted.map_err(|_| TokenError::TooLong(public.max_plaintext_size(algorithm)))?;
                let new = Self { uri: uri.clone(), hash, wrapped };
                let is_same = new.decrypt(session, key)? == *passphrase;
                if is_same { Ok(new) } else { Err(TokenError::Unwrap("another result".to_owned())) }
            };
            wrap(Hash::Sha256).or_else(|_| wrap(Hash::Sha1))
        })
    }

    /// Parses the text of a token key.
    ///
    /// # Errors
    /// [`TokenError::Malformed`], [`TokenError::Uri`].
    pub fn from_text(text: &[u8]) -> Result<Self, TokenError> {
        let text = std::str::from_utf8(text).ok().and_then(|text| text.strip_prefix(PREFIX));
        let words: Vec<&str> = text.unwrap_or_default().split(' ').collect();
        let [VERSION, hash, uri, wrapped] = words[..] else { return Err(TokenError::Malformed) };
        let hash = [Hash::Sha256, Hash::Sha1].into_iter().find(|known| known.to_string() == hash);
        let (hash, wrapped) = hash.zip(Base64::decode_vec(wrapped).ok()).ok_or(TokenError::Malformed)?;
        Ok(Self { uri: uri.parse()?, hash, wrapped })
    }

    /// The URI of its key.
    pub fn uri(&self) -> &Uri {
        &self.uri
    }

    /// Unwraps the passphrase. Blocks.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn unwrap(&self, pin: &SecretBytes) -> Result<SecretBytes, TokenError> {
        self.uri.with_key(pin, |session, key| self.decrypt(session, key))
    }

    fn decrypt(&self, session: &Session, key: ObjectHandle) -> Result<SecretBytes, TokenError> {
        let (_, hash, mask) = self.hash.parameters();
        let mechanism = Mechanism::RsaPkcsOaep(PkcsOaepParams::new(hash, mask, PkcsOaepSource::empty()));
        let decrypted = session.decrypt(&mechanism, key, &self.wrapped);
        decrypted.map(SecretBytes::new).map_err(|error| TokenError::Unwrap(reason(error)))
    }
}

impl fmt::Display for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{VERSION} {} {} {}", self.hash, self.uri.text, Base64::encode_string(&self.wrapped))
    }
}

/// The name of a return value; cryptoki's own text quotes whole paragraphs of the standard.
fn reason(error: Error) -> String {
    match error {
        Error::Pkcs11(value, _) => format!("{value:?}"),
        other => other.to_string(),
    }
}

fn public_key(numbers: &[Attribute]) -> Option<OaepPublicEncryptingKey> {
    let [Attribute::Modulus(modulus), Attribute::PublicExponent(exponent)] = numbers else { return None };
    let [n, e] = [modulus, exponent].map(|bytes| &bytes[bytes.iter().take_while(|byte| **byte == 0).count()..]);
    OaepPublicEncryptingKey::new(PublicKeyComponents { n, e }.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_is_decoded() {
        let uri: Uri = "pkcs11:token=a%20b;id=%01%ff?module-path=/lib/p.so&pin-source=file:/etc/pin".parse().unwrap();
        assert_eq!((uri.get("token"), uri.module()), (Some("a b"), "/lib/p.so"));
        assert_eq!((&uri.attributes["id"][..], uri.pin_source()), (&[1, 255][..], Some(Path::new("/etc/pin"))));
    }

    #[test]
    fn a_wrong_uri_is_refused_with_its_correction() {
        for (uri, correction) in [
            ("token=a?module-path=/p.so", "write pkcs11:"),
            ("pkcs11:token=a b?module-path=/p.so", "%20"),
            ("pkcs11:token=a", "add ?module-path="),
            ("pkcs11:token=a?module-path=p.so", "absolute path"),
            ("pkcs11:object=a?module-path=/p.so", "name the token"),
            ("pkcs11:token=a;token=b?module-path=/p.so", "twice"),
            ("pkcs11:token=a;slot-id=1?module-path=/p.so", "`slot-id` is not supported"),
            ("pkcs11:token=a?module-path=/p.so&pin-value=2407", "use `pin-source`"),
        ] {
            let error = uri.parse::<Uri>().unwrap_err().to_string();
            assert!(error.contains(correction) && !error.contains("2407"), "{uri}: {error}");
        }
    }

    #[test]
    fn only_the_exact_text_is_a_token_key() {
        let text = "cinnabar-token-key-1 rsa-oaep-sha256 pkcs11:token=a?module-path=/p.so AAEC";
        assert_eq!(TokenKey::from_text(text.as_bytes()).unwrap().to_string(), text);
        for (old, new) in [("key-1", "key-2"), ("sha256", "md5"), ("AAEC", "AAE"), ("AAEC", "AAEC more"), (" AAEC", "")]
        {
            let error = TokenKey::from_text(text.replace(old, new).as_bytes()).unwrap_err();
            assert!(matches!(error, TokenError::Malformed), "{new}");
        }
    }
}
