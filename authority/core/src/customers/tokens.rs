//! Tokens: the credentials of customers and of machines that enrol.
//!
//! Flow: [`mint`] creates a text, which is handed out once, and the record with its digest; [`PresentedToken::parse`]
//! reads a text that was sent, [`PresentedToken::record`] finds its record.
//! Invariant: the text is never stored; a text has exactly one spelling and contains 256 random bits; digests are
//! compared in constant time; the token's permissions are in the record.
//!
//! Only an operator's certificate can create tokens; a provisioner's can create those for new machines of its data
//! centers. A token is invalid once that certificate is revoked.
//!
//! Text: `cin_`, id (32 hexadecimal digits), `_`, secret (64), `_`, CRC-32C of everything before the last `_` (8). The
//! checksum distinguishes a mistyped token from a refused one, and lets scanners for leaked secrets recognise a token
//! with certainty; it protects nothing.

use std::collections::BTreeSet;

use cinnabar_authority_api::http::SecretText;
use cinnabar_authority_api::limits::CERT_ID_BYTES;
use cinnabar_authority_api::records::{Maker, Token, TokenScope};
use cinnabar_authority_api::{CertId, DataCenterId, MachineId, RecordKey};
use cinnabar_runtime::env::RngError;
use cinnabar_runtime::id::{NodeName, Role, named_data_center};
use cinnabar_runtime::mtls::issued_ms;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{PeerInfo, Rng};
use x509_parser::asn1_rs::FromDer as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use zeroize::Zeroizing;

use crate::digest::sha256;
use crate::limits::REVOKED_KEPT_MS;
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// Prefix of every token.
pub const PREFIX: &str = "cin_";
/// Lifetime of an enrolment token, in milliseconds: 1 h.
pub const ENROLMENT_MS: u64 = 60 * 60 * 1000;

const SECRET_BYTES: usize = 32;
const CHECKSUM_DIGITS: usize = 8;
const SECRET_AT: usize = PREFIX.len() + CERT_ID_BYTES + 1;
const CHECKSUM_AT: usize = SECRET_AT + 2 * SECRET_BYTES + 1;
/// Bytes of a token's text.
pub const TEXT_BYTES: usize = CHECKSUM_AT + CHECKSUM_DIGITS;

/// The end of a token in RFC 3339; none for 0, a token that does not expire.
pub fn expires_on(expires_ms: u64) -> Option<String> {
    (expires_ms != 0).then(|| rfc3339(expires_ms / 1_000))
}

/// Reasons why a text is not a token. They repeat nothing of the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The text does not have the form `cin_…`.
    #[error("not a token")]
    Form,
    /// The checksum is wrong: the text is mistyped or cut off.
    #[error("a mistyped token")]
    Checksum,
}

/// Creates a token. `expires_ms` is its last valid moment, in milliseconds since 1970; 0 if it does not expire.
///
/// # Errors
/// [`RngError`].
pub fn mint(rng: &dyn Rng, scope: TokenScope, name: &str, expires_ms: u64) -> Result<(SecretText, Token), RngError> {
    let mut id = [0; CERT_ID_BYTES / 2];
    rng.fill(&mut id)?;
    let mut secret = Zeroizing::new([0; SECRET_BYTES]);
    rng.fill(&mut *secret)?;
    let id = hex::encode(id);
    let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES));
    text.push_str(PREFIX);
    text.push_str(&id);
    text.push('_');
    for byte in secret.iter() {
        for digit in [byte >> 4, byte & 15] {
            text.push(char::from_digit(u32::from(digit), 16).expect("four bits are a digit"));
        }
    }
    let checksum = crc32c::crc32c(text.as_bytes());
    text.push_str(&format!("_{checksum:08x}"));
    let id = id.parse().expect("16 bytes are 32 hexadecimal digits");
    let token = Token { id, digest: sha256(text.as_bytes()), scope, name: name.to_owned(), expires_ms };
    Ok((SecretText::from(text), token))
}

/// A certificate that can create tokens: an operator's, or a provisioner's within [`Provisioner`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenMaker {
    /// The subject's role.
    pub role: Role,
    /// The subject's name.
    pub name: NodeName,
    /// Time of issue, in milliseconds since 1970.
    pub issued_ms: u64,
    /// Last valid moment, in milliseconds since 1970.
    pub expires_ms: u64,
}

impl TokenMaker {
    /// The certificate of an operator's connection; none for other connections.
    pub fn of(peer: &PeerInfo) -> Option<Self> {
        Self::of_role(peer, Role::Operator)
    }

    fn of_role(peer: &PeerInfo, role: Role) -> Option<Self> {
        let name = peer.identity.as_ref().filter(|identity| identity.role == role)?.name.clone();
        let leaf = peer.certificate.as_deref()?;
        let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
        let expires_s = u64::try_from(parsed.validity().not_after.timestamp()).ok()?;
        Some(Self { role, name, issued_ms: issued_ms(leaf).ok()?, expires_ms: expires_s.saturating_mul(1_000) })
    }

    /// The subject's name in the audit log.
    pub fn actor(&self) -> String {
        format!("{} {}", self.role, self.name)
    }

    /// Adds a token that this certificate creates to the plan.
    pub fn put(&self, plan: &mut Plan, token: Token) {
        let (token_id, operator) = (token.id.clone(), self.name.clone());
        plan.put(Maker { token: token_id, operator, issued_ms: self.issued_ms });
        plan.put(token);
    }
}

/// A provisioner's certificate: it can create the enrolment tokens for new machines of some data centers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Provisioner {
    /// The certificate.
    pub certificate: TokenMaker,
    /// The data centers that it names.
    pub data_centers: BTreeSet<DataCenterId>,
}

impl Provisioner {
    /// The certificate of a provisioner's connection; none for other connections.
    pub fn of(peer: &PeerInfo) -> Option<Self> {
        let certificate = TokenMaker::of_role(peer, Role::Provisioner)?;
        let (_, parsed) = X509Certificate::from_der(peer.certificate.as_deref()?).ok()?;
        let names = parsed.subject_alternative_name().ok()??;
        let data_center = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(host) => named_data_center(host)?.parse().ok(),
            _ => None,
        };
        let data_centers = names.value.general_names.iter().filter_map(data_center).collect();
        Some(Self { certificate, data_centers })
    }
}

/// Deletes a token.
pub fn end(plan: &mut Plan, record_index: &RecordIndex, id: &CertId) {
    plan.end::<Token>(RecordKey::Token(id.clone()));
    if record_index.maker(id).is_some() {
        plan.end::<Maker>(RecordKey::Maker(id.clone()));
    }
}

/// The reason why a token is no longer valid; none while it is valid.
pub fn fault(record_index: &RecordIndex, token: &Token, now_ms: u64) -> Option<&'static str> {
    if token.expires_ms != 0 && now_ms > token.expires_ms {
        return Some("The token has expired.");
    }
    lost_its_maker(record_index, token).then_some("The certificate that the token was made with was revoked.")
}

/// Has the certificate that created the token been revoked?
pub fn lost_its_maker(record_index: &RecordIndex, token: &Token) -> bool {
    let role = token.scope.maker();
    let revoked = |maker: &Maker| record_index.revocations().is_revoked(role, &maker.operator, maker.issued_ms);
    record_index.maker(&token.id).is_some_and(revoked)
}

/// Was that certificate revoked so long ago that the revocation was no mistake? Never true for a revocation that cannot
/// be read.
pub fn lost_its_maker_for_good(record_index: &RecordIndex, token: &Token, now_ms: u64) -> bool {
    let then_ms = now_ms.saturating_sub(REVOKED_KEPT_MS);
    let role = token.scope.maker();
    let lately = |maker: &Maker| record_index.revocations().is_revoked(role, &maker.operator, then_ms);
    lost_its_maker(record_index, token) && !record_index.maker(&token.id).is_some_and(lately)
}

/// A token that somebody sent: its id and digest, without its secret.
#[derive(Clone, derive_more::Debug)]
#[debug("Presented({})", self.id)]
pub struct PresentedToken {
    id: CertId,
    digest: [u8; 32],
}

impl PresentedToken {
    /// Reads a text.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let bytes = text.as_bytes();
        let digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if bytes.len() != TEXT_BYTES || !bytes.starts_with(PREFIX.as_bytes()) {
            return Err(TokenError::Form);
        }
        let (id, secret) = (&bytes[PREFIX.len()..SECRET_AT - 1], &bytes[SECRET_AT..CHECKSUM_AT - 1]);
        let joined = bytes[SECRET_AT - 1] == b'_' && bytes[CHECKSUM_AT - 1] == b'_';
        if !joined || !id.iter().chain(secret).chain(&bytes[CHECKSUM_AT..]).all(digit) {
            return Err(TokenError::Form);
        }
        let checksum = format!("{:08x}", crc32c::crc32c(&bytes[..CHECKSUM_AT - 1]));
        if checksum.as_bytes() != &bytes[CHECKSUM_AT..] {
            return Err(TokenError::Checksum);
        }
        let id = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok()).ok_or(TokenError::Form)?;
        Ok(Self { id, digest: sha256(bytes) })
    }

    /// The token's public id.
    pub fn id(&self) -> &CertId {
        &self.id
    }

    /// Does the token match this record? Constant time.
    pub fn is(&self, token: &Token) -> bool {
        let same = aws_lc_rs::constant_time::verify_slices_are_equal(&self.digest, &token.digest);
        same.is_ok() && self.id == token.id
    }

    /// The token's record, if the token is valid.
    ///
    /// # Errors
    /// `unauthenticated`: unknown, revoked, expired, or created with a certificate that was revoked.
    pub fn record<'a>(&self, record_index: &'a RecordIndex, now_ms: u64) -> Result<&'a Token, Problem> {
        let found = record_index.token(&self.id).filter(|token| self.is(token));
        let token = found.ok_or_else(|| self.missing(record_index))?;
        match fault(record_index, token, now_ms) {
            Some(fault) => Err(Problem::new(Code::Unauthenticated, fault).hint("Ask for a new one.")),
            None => Ok(token),
        }
    }

    /// The problem for a token without a record. A machine's token is deleted by the log entry that enrols the machine.
    fn missing(&self, record_index: &RecordIndex) -> Problem {
        let standing = record_index.standing(&RecordKey::Token(self.id.clone()));
        let enrolled = |machine: &MachineId| record_index.standing(&RecordKey::Enrolled(machine.clone())).mod_index;
        let detail = match standing.mod_index {
            at if at == 0 || standing.live => "The token is unknown.",
            at if record_index.machines().keys().any(|machine| enrolled(machine) == at) => {
                "The token was used before: it enrols a machine once."
            }
            _ => "The token was replaced by a newer one, or withdrawn.",
        };
        Problem::new(Code::Unauthenticated, detail).hint("Ask for a new one.")
    }

    /// The machine that the token may enrol.
    ///
    /// # Errors
    /// As [`PresentedToken::record`]; `forbidden` for a zone's token.
    pub fn machine(&self, record_index: &RecordIndex, now_ms: u64) -> Result<MachineId, Problem> {
        match &self.record(record_index, now_ms)?.scope {
            TokenScope::Machine(machine) | TokenScope::NewMachine(machine) => Ok(machine.clone()),
            TokenScope::Zone(_) => Err(Problem::new(Code::Forbidden, "This token is a zone's.")),
            TokenScope::Operator => {
                Err(Problem::new(Code::Forbidden, "Operator tokens cannot be used for this request."))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::signature::RecordSigningKey;
    use cinnabar_authority_api::records::{Content, Signer};
    use cinnabar_authority_api::{Verifier, ZoneId};
    use cinnabar_runtime::env::SystemRng;
    use proptest::prelude::*;

    use super::*;

    impl PresentedToken {
        /// The zone whose keys the token may change.
        fn zone(&self, record_index: &RecordIndex, now_ms: u64) -> Result<ZoneId, Problem> {
            match &self.record(record_index, now_ms)?.scope {
                TokenScope::Zone(zone) => Ok(zone.clone()),
                TokenScope::Machine(_) | TokenScope::NewMachine(_) => {
                    Err(Problem::new(Code::Forbidden, "This token is for enrolling a machine."))
                }
                TokenScope::Operator => {
                    Err(Problem::new(Code::Forbidden, "Operator tokens cannot be used for this request."))
                }
            }
        }
    }

    const NOW: u64 = 1_800_000_000_000;

    fn zone_scope() -> TokenScope {
        TokenScope::Zone("acme".parse().unwrap())
    }

    fn machine_scope() -> TokenScope {
        TokenScope::Machine("fra-1".parse().unwrap())
    }

    fn minted(scope: TokenScope, expires_ms: u64) -> (SecretText, Token) {
        mint(&SystemRng, scope, "ci", expires_ms).unwrap()
    }

    fn record_index_with(tokens: &[&Token]) -> RecordIndex {
        let (cluster, key) = ("prod".parse().unwrap(), RecordSigningKey::from_bytes(&[7; 32]));
        let mut record_index = RecordIndex::new(Verifier::new("prod".parse().unwrap(), key.verifying_key()));
        for (n, token) in tokens.iter().enumerate() {
            let record = Signer { cluster: &cluster, key: &key }.sign((*token).clone(), 0, NOW).unwrap();
            record_index.take(&token.key().to_bytes(), &record, n as u64 + 1).unwrap();
        }
        record_index
    }

    #[test]
    fn a_token_opens_its_own_record_and_no_other() {
        let [(one, first), (_, second)] = [minted(zone_scope(), 0), minted(zone_scope(), 0)];
        assert_eq!(one.expose().len(), TEXT_BYTES);
        assert!(!format!("{one:?}").contains(&one.expose()[4..]));
        let presented = PresentedToken::parse(one.expose()).unwrap();
        assert!(presented.is(&first) && !presented.is(&second));
        // The digest under another id is not enough.
        assert!(!presented.is(&Token { id: second.id.clone(), ..first.clone() }));
        let record_index = record_index_with(&[&first, &second]);
        assert_eq!(presented.zone(&record_index, NOW).unwrap().as_str(), "acme");
        let without = record_index_with(&[&second]);
        assert_eq!(presented.zone(&without, NOW).unwrap_err().code(), Code::Unauthenticated);
    }

    #[test]
    fn a_guess_at_the_secret_of_a_known_id_is_refused() {
        let [(one, first), (two, _)] = [minted(zone_scope(), 0), minted(zone_scope(), 0)];
        let mut guess = format!("{}{}", &one.expose()[..SECRET_AT], &two.expose()[SECRET_AT..CHECKSUM_AT - 1]);
        guess.push_str(&format!("_{:08x}", crc32c::crc32c(guess.as_bytes())));
        let presented = PresentedToken::parse(&guess).unwrap();
        assert_eq!(*presented.id(), first.id);
        assert_eq!(presented.record(&record_index_with(&[&first]), NOW).unwrap_err().code(), Code::Unauthenticated);
    }

    #[test]
    fn a_token_ends_after_its_last_moment() {
        let (text, token) = minted(machine_scope(), NOW + ENROLMENT_MS);
        let (presented, record_index) = (PresentedToken::parse(text.expose()).unwrap(), record_index_with(&[&token]));
        assert!(presented.record(&record_index, NOW + ENROLMENT_MS).is_ok());
        let late = presented.record(&record_index, NOW + ENROLMENT_MS + 1).unwrap_err();
        assert_eq!((late.code(), late.detail()), (Code::Unauthenticated, "The token has expired."));
    }

    #[test]
    fn a_zones_token_enrols_nothing_and_a_machines_token_opens_no_zone() {
        let [(zone_text, zone), (machine_text, machine)] = [minted(zone_scope(), 0), minted(machine_scope(), 0)];
        let record_index = record_index_with(&[&zone, &machine]);
        let [of_zone, of_machine] =
            [&zone_text, &machine_text].map(|text| PresentedToken::parse(text.expose()).unwrap());
        assert_eq!(of_zone.machine(&record_index, NOW).unwrap_err().code(), Code::Forbidden);
        assert_eq!(of_machine.zone(&record_index, NOW).unwrap_err().code(), Code::Forbidden);
        assert_eq!(of_machine.machine(&record_index, NOW).unwrap().as_str(), "fra-1");
    }

    #[test]
    fn no_changed_or_cut_text_is_a_token() {
        let (text, _) = minted(zone_scope(), 0);
        let text = text.expose();
        for at in 0..text.len() {
            let mut changed = text.as_bytes().to_vec();
            changed[at] = if changed[at] == b'0' { b'1' } else { b'0' };
            assert!(PresentedToken::parse(std::str::from_utf8(&changed).unwrap()).is_err(), "changed at {at}");
            assert!(PresentedToken::parse(&text[..at]).is_err(), "cut at {at}");
        }
        assert_eq!(PresentedToken::parse(&text.to_uppercase()).unwrap_err(), TokenError::Form);
        assert_eq!(PresentedToken::parse(&format!("{text} ")).unwrap_err(), TokenError::Form);
        let mistyped = format!("{}{}", &text[..TEXT_BYTES - 1], if text.ends_with('0') { '1' } else { '0' });
        assert_eq!(PresentedToken::parse(&mistyped).unwrap_err(), TokenError::Checksum);
    }

    proptest! {
        #[test]
        fn parsing_is_total(text in "(cin_)?\\PC*") {
            prop_assert!(PresentedToken::parse(&text).is_err());
        }
    }
}
