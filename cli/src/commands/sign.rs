//! `cinnabar sign`: one signature by this machine's edge node, by hand.

mod keyless;

use cinnabar_edge_api::rejection::{RejectionCode, word};
use cinnabar_edge_api::{Input, Rejection, Scheme, SignRequest, proto};
use cinnabar_keyless::Operation;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::connect::block_on;
use super::edge::Local;
use super::error::CliError;
use super::files::{Destination, Secrecy, Source};
use super::report::{Format, print};

/// `cinnabar sign HOSTNAME`
#[derive(clap::Args)]
pub struct Sign {
    /// Host name of the certificate whose key signs.
    hostname: String,
    /// The scheme, by its name in RFC 8446, such as ecdsa_secp256r1_sha256 or rsa_pss_rsae_sha256.
    #[arg(long, value_parser = scheme)]
    scheme: Scheme,
    /// A file, or `-`. Its SHA-256 takes the place of the transcript hash in a TLS 1.3 handshake: edge nodes sign
    /// nothing but handshakes.
    #[arg(long = "in", value_name = "FILE", default_value = "-")]
    input: Source,
    /// Destination of the signature.
    #[arg(long, value_name = "FILE")]
    out: Option<Destination>,
    #[command(flatten)]
    local: Local,
    #[command(flatten)]
    keyless: keyless::Keyless,
}

fn scheme(text: &str) -> Result<Scheme, String> {
    let known = || Scheme::ALL.map(Scheme::as_str).join(", ");
    Scheme::ALL.into_iter().find(|scheme| scheme.as_str() == text).ok_or_else(|| format!("one of {}", known()))
}

/// Requests one signature, as a terminator does, and prints the signer.
pub fn sign(command: &Sign, format: Format) -> Result<(), CliError> {
    let message = command.input.read()?;
    if let Some((address, tls)) = command.keyless.listener()? {
        let operation = Operation::new(command.scheme, &Input::Message(message.to_vec().into()));
        let signature = block_on(keyless::sign(address, tls, &command.hostname, &operation))?;
        if let Some(out) = &command.out {
            out.write(&signature, Secrecy::Public, false)?;
        }
        return print(format, &json!({ "signature": hex::encode(&signature) }), command.out.as_ref());
    }
    let signed = block_on(async {
        let edge = command.local.client();
        let found = command.local.answer(edge.certificates(&command.hostname)).await?;
        let kind = match command.scheme {
            Scheme::Ed25519 => proto::KeyKind::Ed25519,
            scheme if scheme.is_ecdsa() => proto::KeyKind::Ecdsa,
            _ => proto::KeyKind::Rsa,
        };
        let certificate = found.into_iter().find(|certificate| certificate.kind() == kind).ok_or_else(|| {
            CliError::Conflict(format!("no certificate of {} has a key for {}", command.hostname, command.scheme))
        })?;
        let spki_sha256 = certificate.spki_sha256.as_ref().try_into().unwrap_or_default();
        let input = Input::certificate_verify(&Sha256::digest(&message[..]));
        let request = SignRequest::new(certificate.zone, certificate.id, spki_sha256, command.scheme, input);
        edge.sign(request).await.map_err(refused)
    })?;
    if let Some(out) = &command.out {
        out.write(&signed.signature, Secrecy::Public, false)?;
    }
    let mut report = json!({
        "signed_by": signed.machine, "data_center": signed.data_center,
        "where": if signed.remote { "elsewhere" } else { "here" },
        "elapsed_us": signed.elapsed_us, "signature": hex::encode(&signed.signature),
    });
    if !signed.key_server.is_empty() {
        report["key_server"] = signed.key_server.into();
    }
    print(format, &report, command.out.as_ref())
}

fn refused(rejection: Rejection) -> CliError {
    let mut message = rejection.to_string();
    for attempt in &rejection.tried {
        let (machine, code, text) = (&attempt.machine, word(attempt.code()), &attempt.message);
        message.push_str(&format!("\n  {machine}: {code}: {text}"));
    }
    match rejection.code {
        RejectionCode::NotPermitted => CliError::Denied(message),
        RejectionCode::UnknownCertificate => CliError::Conflict(message),
        RejectionCode::NoHolder | RejectionCode::Deadline | RejectionCode::Stale | RejectionCode::KeyServer => {
            CliError::Unreachable(message)
        }
        _ => CliError::Failed(message),
    }
}
