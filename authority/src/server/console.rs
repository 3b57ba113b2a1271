//! The console's calls: signing in and out here, its [`files`], its [`events`], and the data that only it shows
//! ([`views`], [`nodes`], [`namespaces`]). For everything else, the page makes the same calls as the command line.
//!
//! Invariant: every sign-in makes a new secret, and ends the session that the browser had before.

pub(super) mod events;
pub(super) mod files;
pub(super) mod namespaces;
pub(super) mod nodes;
pub(super) mod views;

use std::time::Duration;

use axum::http::header;
use cinnabar_authority_api::http::{SessionAnswer, SessionLink, SessionView, SignIn};
use cinnabar_runtime::timestamp::rfc3339;

use super::answers::{Answer, Reply};
use super::callers::{self, Caller};
use super::sessions::{Credential, Purpose, Session};
use super::{Request, browser};
use crate::input::fields::missing;
use crate::problem::{Code, Problem};

fn view(caller: &Caller, session: &Session) -> SessionView {
    let (kind, name, zone, may) = match caller {
        Caller::Zone(token) => ("zone", token.zone.to_string(), Some(token.zone.clone()), vec![]),
        Caller::Operator(certificate) => {
            ("operator_certificate", certificate.name.to_string(), None, vec!["drain", "revoke", "restrict"])
        }
        // The name begins with the operator who made the token.
        Caller::Program(name) => ("operator_token", name.split(' ').take(1).collect(), None, vec!["drain"]),
        Caller::Anonymous | Caller::Provisioner(_) => unreachable!("they have no sessions"),
    };
    let (kind, may) = (kind.to_owned(), may.into_iter().map(str::to_owned).collect());
    SessionView { id: session.id(), kind, name, zone, expires_ms: session.expires_ms, may }
}

/// `GET /v1/session`
pub(super) async fn current(request: Request) -> Reply<SessionAnswer> {
    let session = request.api.session(&request.headers);
    Answer::ok(&SessionAnswer { session: session.map(|(caller, session)| view(&caller, &session)) })
}

/// `POST /v1/session`: with a token, a link, or the certificate of the connection.
pub(super) async fn sign_in(request: Request) -> Reply<SessionAnswer> {
    let SignIn { token, link } = request.json()?;
    let (credential, refused) = match (token, link) {
        (Some(_), Some(_)) => {
            return Err(Problem::new(Code::ExclusiveFields, "Send a token or a link; not both.").at("/link"));
        }
        (Some(token), None) => {
            (Credential::token(token.expose().trim()), "The token is not one of ours, was revoked, or has expired.")
        }
        (None, Some(link)) => (
            request.api.redeem(link.expose()),
            "The link was used before or has expired. `cinnabar console` makes a new one.",
        ),
        (None, None) => {
            let missing =
                missing("token").hint("This connection has no operator's certificate: sign in with a token or a link.");
            let certificate = request.peer.as_ref().and_then(Credential::certificate).ok_or(missing)?;
            (Some(certificate), "The certificate was revoked or has expired.")
        }
    };
    let valid = credential.and_then(|credential| Some((request.api.owner(&credential)?, credential)));
    let (caller, credential) = valid.ok_or_else(|| Problem::new(Code::Unauthenticated, refused))?;
    // The row is open to everybody, so nothing has been counted yet.
    if let Caller::Zone(token) = &caller {
        request.api.rates.check(&token.zone).map_err(|rejection| rejection.problem().clone())?;
    }
    request.api.sessions.sign_out(&request.headers);
    let (secret, session) = request.api.open(credential, &caller, Purpose::Cookie)?;
    tracing::info!(owner = caller.actor(), session = session.id(), "a session of the console began");
    let answer = Answer::ok(&SessionAnswer { session: Some(view(&caller, &session)) })?;
    Ok(answer.header(header::SET_COOKIE, browser::set_cookie(secret.expose(), session.life)))
}

/// `DELETE /v1/session`
pub(super) async fn sign_out(request: Request) -> Reply<SessionAnswer> {
    request.api.sessions.sign_out(&request.headers);
    let answer = Answer::ok(&SessionAnswer { session: None })?;
    Ok(answer.header(header::SET_COOKIE, browser::set_cookie("", Duration::ZERO)))
}

/// `POST /v1/session_links`
pub(super) async fn link(request: Request) -> Reply<SessionLink> {
    let credential = match callers::token(&request.headers) {
        Ok(Some(token)) => Credential::token(token),
        _ => request.peer.as_ref().and_then(Credential::certificate),
    };
    let credential = credential.ok_or_else(|| Problem::new(Code::Forbidden, "This needs a token or a certificate."))?;
    let (link, entry) = request.api.open(credential, &request.caller, Purpose::Link)?;
    let port = request.api.app.get().and_then(|app| Some(app.conf.customers.as_ref()?.listen.port()));
    Answer::ok(&SessionLink { link, expires_on: rfc3339(entry.expires_ms / 1_000), port })
}
