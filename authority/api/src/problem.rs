//! The answer to a refused request: problem details (RFC 9457) with a stable code, the field, the position in the
//! policy, and advice.
//!
//! Invariant: every code occurs in [`Code`] once, with its status and its title, and in `docs/errors.md`. A code never
//! changes its meaning. A problem never repeats a secret: the authority writes the details, and they quote names but
//! never values of secret fields.

use std::borrow::Cow;
use std::ops::Range;

use cinnabar_abe::Span;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use crate::compile::PolicyProblem;
use crate::limits::ECHO_CHARS_MAX;

/// The media type of a problem.
pub const CONTENT_TYPE: &str = "application/problem+json";

/// First part of `type`, relative to the authority's own address; the code follows.
const TYPE_PREFIX: &str = "/errors/";

/// Declares the codes in one table: name, code, status, number in the Cloudflare-compatible API, title.
macro_rules! codes {
    ($($name:ident $code:literal $status:literal $number:literal $title:literal,)*) => {
        /// The reason why a request is refused. `docs/errors.md` explains each code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = $title] $name,)*
        }

        impl Code {
            /// Every code, in the order of `docs/errors.md`.
            pub const ALL: &[Code] = &[$(Code::$name,)*];

            /// The stable name, for programs: lower-case words joined by hyphens.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $code,)* }
            }

            /// The status of the answer.
            #[must_use]
            pub fn status(self) -> u16 {
                match self { $(Code::$name => $status,)* }
            }

            /// The number in the Cloudflare-compatible API: Cloudflare's if it has one for this, otherwise one of ours,
            /// from 80,001. Numbers never change.
            ///
            /// That API's 2005, a quota for one kind of certificate, is not used here: a zone has one quota, 1212.
            #[must_use]
            pub fn number(self) -> u32 {
                match self { $(Code::$name => $number,)* }
            }

            /// One line that is the same for every problem of this code.
            #[must_use]
            pub fn title(self) -> &'static str {
                match self { $(Code::$name => $title,)* }
            }
        }
    };
}

codes! {
    // The form of the request.
    MalformedJson "malformed-json" 400 80_001 "The body is not one JSON object",
    UnknownField "unknown-field" 400 80_002 "The body has a field that this request does not know",
    MissingField "missing-field" 400 80_003 "A field is missing",
    InvalidField "invalid-field" 400 80_004 "A field or parameter has an invalid value",
    ExclusiveFields "exclusive-fields" 400 80_005 "Fields that exclude each other were sent together",
    RequestTooLarge "request-too-large" 413 80_006 "The request or a field of it is too large",
    RequestTimeout "request-timeout" 408 80_014 "The body did not arrive in time",
    UnsupportedMediaType "unsupported-media-type" 415 80_007 "The body is not marked as JSON",
    Unauthenticated "unauthenticated" 401 80_008 "The request carries no valid credentials",
    Forbidden "forbidden" 403 80_009 "The credentials do not allow this",
    NotFound "not-found" 404 80_010 "Not found, or not yours",
    MethodNotAllowed "method-not-allowed" 405 80_011 "This path does not allow this method",
    Conflict "conflict" 409 80_012 "Conflict with a concurrent change",
    RateLimited "rate-limited" 429 80_013 "Too many requests",
    Quota "quota" 403 1212 "The zone has reached a limit",
    // The certificate.
    CertificateMalformed "certificate-malformed" 422 1002 "The certificate cannot be read",
    CertificateExpired "certificate-expired" 422 1002 "A certificate of the chain has expired",
    CertificateNotYetValid "certificate-not-yet-valid" 422 1002 "A certificate of the chain is not valid yet",
    CertificateIsCa "certificate-is-ca" 422 2101 "The first certificate is a CA certificate",
    CertificatePurpose "certificate-purpose" 422 1002 "The certificate is not for a TLS server",
    CertificateStored "certificate-stored" 409 1220 "This certificate is stored already",
    ChainTooLong "chain-too-long" 422 2100 "The chain is too long",
    ChainOrder "chain-order" 422 2100 "The certificates of the chain are out of order",
    ChainSignature "chain-signature" 422 2100 "A certificate is not signed by the next one",
    UnsupportedSignature "unsupported-signature" 422 1002 "A certificate is signed in a way that clients refuse",
    NoHostnames "no-hostnames" 422 2103 "The certificate names no hostname",
    TooManyHostnames "too-many-hostnames" 422 80_020 "The certificate names too many hostnames",
    HostnameMalformed "hostname-malformed" 422 80_021 "A hostname cannot be used",
    HostnameOutsideZone "hostname-outside-zone" 422 2103 "A hostname does not belong to the zone",
    // The key.
    KeyMalformed "key-malformed" 422 2106 "The private key cannot be read",
    KeyEncrypted "key-encrypted" 422 2106 "The private key is encrypted",
    KeyMismatch "key-mismatch" 422 2106 "The private key does not belong to the certificate",
    KeyTooSmall "key-too-small" 422 2106 "The key is too small",
    UnsupportedKey "unsupported-key" 422 2106 "Keys of this kind are not supported",
    KeyRequired "key-required" 422 80_022 "This change needs the private key again",
    // Policies.
    PolicySyntax "policy-syntax" 422 80_030 "The policy cannot be read",
    UnknownLabel "unknown-label" 422 80_031 "The policy names a label that no machine has",
    UnknownValue "unknown-value" 422 80_032 "The policy names a value that its label cannot have",
    ReservedLabel "reserved-label" 422 80_035 "The policy names a label that is not for policies",
    NotIssuedYet "not-issued-yet" 422 80_036 "Not every machine holds what the policy names yet",
    NoDataCenter "no-data-center" 422 80_033 "No data center satisfies this policy",
    FewHolders "few-holders" 422 80_034 "Fewer data centers than advised would hold this key",
    WiderLimits "wider-limits" 422 80_037 "Another certificate sets narrower limits for this key pair",
    // Zones.
    ZoneOverlap "zone-overlap" 409 80_040 "The domain overlaps with another zone's",
    DomainMalformed "domain-malformed" 422 80_041 "A zone cannot own this domain",
    ZoneInUse "zone-in-use" 409 80_042 "Keys of the zone prevent this change",
    // Machines.
    RequestUnusable "certificate-request" 422 80_050 "The certificate signing request cannot be used",
    MachineUnknown "machine-unknown" 404 80_051 "The inventory has no such machine, or it is not enrolled",
    MachineRevoked "machine-revoked" 403 80_052 "The machine was revoked",
    RotationNeeded "rotation-needed" 409 80_053
        "The machine's keys have other attributes, which only a rotation changes",
    TooMany "too-many" 422 80_054 "Too many items for one change",
    LastHolders "last-holders" 409 80_055 "A key would be held by no data center",
    Sealed "sealed" 503 80_056 "The system secret keys are sealed",
    // Rotations.
    RotationUnderWay "rotation-under-way" 409 80_060 "A rotation has not ended yet",
    RotationWaits "rotation-waits" 409 80_061 "The rotation waits for something",
    StillTrusted "still-trusted" 409 80_062 "The machine would get the same keys again",
    RotationSwitched "rotation-switched" 409 80_063 "The new generation is in use already",
    RotationRequired "rotation-required" 409 80_064 "A revoked machine could open this key",
    // Operators.
    ApprovalNeeded "approval-needed" 403 80_070 "Other operators must approve this first",
    // The authority itself.
    Unavailable "unavailable" 503 80_090 "The authority cannot do this at the moment",
    Internal "internal" 500 80_091 "The authority failed",
}

/// A refused request; boxed to keep every `Result` small.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem(Box<ProblemDetails>);

/// The reason for a rejection (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ProblemDetails {
    #[serde(rename = "type")]
    #[schemars(with = "String", extend("enum" = Code::ALL))]
    code: Code,
    /// The same for every problem of a type.
    title: &'static str,
    #[schemars(range(min = 400, max = 599))]
    status: u16,
    /// The last word of the type; for `policy-syntax`, the parser's own code.
    #[serde(rename = "code")]
    name: &'static str,
    /// The fault of this request.
    detail: String,
    /// JSON pointer of the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pointer: Option<Cow<'static, str>>,
    /// Range of bytes in the policy text.
    #[serde(skip_serializing_if = "Option::is_none")]
    span: Option<Range<usize>>,
    /// Advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<Cow<'static, str>>,
    /// As in `x-request-id` and in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String", !skip_serializing_if)]
    request_id: Option<String>,
}

impl Problem {
    /// A problem with one or two sentences about this request.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self(Box::new(ProblemDetails {
            code,
            title: code.title(),
            status: code.status(),
            name: code.as_str(),
            detail: detail.into(),
            pointer: None,
            span: None,
            hint: None,
            request_id: None,
        }))
    }

    /// The problem for a refused policy text; `pointer` names the field with the text.
    #[must_use]
    pub fn of_policy(problem: &PolicyProblem, pointer: &'static str) -> Self {
        let known = Code::ALL.iter().find(|code| code.as_str() == problem.code);
        let refused = match known {
            Some(code) => Self::new(*code, problem.message.clone()),
            None => Self::new(Code::PolicySyntax, problem.message.clone()).spoken_as(problem.code),
        };
        refused.at(pointer).span(problem.span).hint(problem.hint.clone())
    }

    /// Sets the code of a policy error; `type` does not change.
    #[must_use]
    pub fn spoken_as(mut self, code: &'static str) -> Self {
        self.0.name = code;
        self
    }

    /// Sets the field: a JSON pointer (RFC 6901) into the body.
    #[must_use]
    pub fn at(mut self, pointer: impl Into<Cow<'static, str>>) -> Self {
        self.0.pointer = Some(pointer.into());
        self
    }

    /// Sets the position: a range of bytes in the policy text (UTF-8).
    #[must_use]
    pub fn span(mut self, span: Span) -> Self {
        self.0.span = Some(span.start..span.end);
        self
    }

    /// Sets the advice.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<Cow<'static, str>>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }

    /// Sets the request's id, which is also in the log.
    #[must_use]
    pub fn request_id(mut self, id: impl Into<String>) -> Self {
        self.0.request_id = Some(id.into());
        self
    }

    /// The reason for the rejection.
    #[must_use]
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// The code in the answer: that of the policy error, if there is one.
    #[must_use]
    pub fn code_str(&self) -> &'static str {
        self.0.name
    }

    /// The HTTP status of the answer.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.0.status
    }

    /// The sentences about this request.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.0.detail
    }

    /// The JSON pointer of the wrong field, if there is one.
    #[must_use]
    pub fn pointer(&self) -> Option<&str> {
        self.0.pointer.as_deref()
    }

    /// The advice, if there is any.
    #[must_use]
    pub fn advice(&self) -> Option<&str> {
        self.0.hint.as_deref()
    }
}

/// A code is written as the `type` of its problems.
impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{TYPE_PREFIX}{}", self.as_str()))
    }
}

/// A word of the request in the form in which an error may repeat it: shortened, and with a mark for every character
/// that is not plainly visible, so that it cannot change the display of a terminal or a log.
#[must_use]
pub fn echo(word: &str) -> String {
    let mut shown: String = word
        .chars()
        .take(ECHO_CHARS_MAX)
        .map(|c| if c.is_ascii_graphic() || c == ' ' || c.is_alphanumeric() { c } else { '\u{fffd}' })
        .collect();
    if word.chars().nth(ECHO_CHARS_MAX).is_some() {
        shown.push('…');
    }
    shown
}

/// The JSON pointer to a field at the top level of the body (RFC 6901 section 3).
#[must_use]
pub fn pointer(field: &str) -> String {
    format!("/{}", echo(field).replace('~', "~0").replace('/', "~1"))
}

/// Logs an internal error, and returns its problem.
pub fn internal(what: &'static str, error: &dyn std::fmt::Display) -> Problem {
    tracing::error!(%error, "{what}");
    Problem::new(Code::Internal, "The authority failed; its log has details under the request's id.")
}

/// `not-found`: the same answer for an object that does not exist and for one of another customer.
pub fn not_found(what: &str) -> Problem {
    Problem::new(Code::NotFound, format!("There is no such {what}, or it is not yours."))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use serde_json::json;

    use super::*;
    use crate::compile::{Vocabulary, compile};

    const PAGE: &str = include_str!("../../../docs/errors.md");

    #[test]
    fn a_problem_has_a_cause_a_location_and_a_hint() {
        let problem = Problem::new(Code::KeyMismatch, "It is another one's.")
            .at("/private_key")
            .hint("Send the key that the request for the certificate was made with.")
            .request_id("r-1");
        let expected = json!({
            "type": "/errors/key-mismatch",
            "title": "The private key does not belong to the certificate",
            "status": 422,
            "code": "key-mismatch",
            "detail": "It is another one's.",
            "pointer": "/private_key",
            "hint": "Send the key that the request for the certificate was made with.",
            "request_id": "r-1",
        });
        assert_eq!(serde_json::to_value(&problem).unwrap(), expected);
    }

    #[test]
    fn a_policy_error_keeps_its_own_code_and_position() {
        let text = "(region: EU) (not country: FR)";
        let schema = crate::Schema::default();
        let words = Vocabulary { schema: &schema, data_centers: &Default::default(), held: &|_| true };
        let error = compile(text, &"acme".parse().unwrap(), &words).unwrap_err();
        let problem = serde_json::to_value(Problem::of_policy(&error, "/policy")).unwrap();
        assert_eq!(problem["type"], "/errors/policy-syntax");
        assert_eq!(problem["code"], "left-over");
        assert_eq!(problem["pointer"], "/policy");
        assert_eq!(problem["span"]["start"], 13);
        assert_eq!(problem["hint"], "join the two parts with `and` or `or`");
    }

    #[test]
    fn no_two_codes_share_a_name_and_every_status_is_an_error() {
        let names: HashSet<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            assert!((400..600).contains(&code.status()), "{code:?}");
            assert!(code.as_str().bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-'), "{code:?}");
        }
    }

    #[test]
    fn no_code_is_also_the_code_of_a_policy_error() {
        // The kinds of policy errors cannot be enumerated, so their codes are read from the `match` that defines them.
        let (_, source) = include_str!("../../../abe/src/error/syntax.rs").split_once("pub fn code(").unwrap();
        let taken: Vec<&str> = source.split_once("\n    }\n").unwrap().0.split('"').skip(1).step_by(2).collect();
        assert!(taken.contains(&cinnabar_abe::PolicyErrorKind::LeftOver.code()), "{taken:?}");
        for code in Code::ALL {
            assert!(!taken.contains(&code.as_str()), "{code:?}");
        }
    }

    #[test]
    fn the_page_of_errors_lists_every_code_with_its_status_number_and_title() {
        // Rejections of signatures belong to the edge node; a test there compares their table with its code.
        let (page, _) = PAGE.split_once("\n## Rejections of signatures\n").unwrap();
        let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| `")).collect();
        let expected: Vec<String> = Code::ALL
            .iter()
            .map(|code| {
                let (name, status, number) = (code.as_str(), code.status(), code.number());
                format!("| `{name}` | {status} | {number} | {} |", code.title())
            })
            .collect();
        for (row, expected) in rows.iter().zip(&expected) {
            assert!(row.starts_with(expected.as_str()), "page: {row}\ncode: {expected}");
            assert!(row.len() > expected.len() + 10, "nothing to do: {row}");
        }
        assert_eq!(rows.len(), expected.len());
    }

    #[test]
    fn an_echo_is_short_and_plain() {
        assert_eq!(echo("ab\u{1b}[2J\u{202e}c"), "ab\u{fffd}[2J\u{fffd}c");
        assert_eq!(echo(&"é".repeat(100)).chars().count(), ECHO_CHARS_MAX + 1);
        assert_eq!(pointer("a/b~c"), "/a~1b~0c");
    }
}
