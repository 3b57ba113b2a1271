//! The call that exchanges an ID token for a short-lived certificate. The issuer verifies the token.

use cinnabar_authority_api::http::{LoggedIn, LoginRequest};
use cinnabar_authority_api::trust::pem;
use cinnabar_key_storage::calls::SignedIn;
use cinnabar_runtime::timestamp::rfc3339;

use super::answers::{Answer, Reply};
use super::{Request, not_served};
use crate::audit::actions::record_action;

/// `POST /v1/login`
pub(super) async fn login(request: Request) -> Reply<LoggedIn> {
    let LoginRequest { id_token, csr } = request.json()?;
    let app = request.api.app.get().ok_or_else(not_served)?;
    request.api.admin()?.cluster_ca.check_issuer()?;
    let SignedIn { identity, certificate_pem, not_after_s } =
        app.issuer.keys.login(id_token.expose(), csr.as_bytes()).await?;
    record_action(&app.audit, &format!("{} {}", identity.role, identity.name), "sign in", &identity, &[]).await?;
    Answer::ok(&LoggedIn {
        identity: format!("{}/{}", identity.role, identity.name),
        certificate: certificate_pem,
        expires_on: rfc3339(not_after_s),
        ca: app.tls.authorities().iter().map(|der| pem(der)).collect(),
        authorities: app.conf.address().split(',').map(str::to_owned).collect(),
        voters: app.conf.voters.clone(),
    })
}
