//! Certificates for people who have signed in at the OpenID provider.

use cinnabar_key_storage::calls::{Answer, SignedIn};
use cinnabar_runtime::Identity;
use cinnabar_runtime::pki::CertificateRequest;

use super::Server;
use crate::audit::actions::record_action;
use crate::oidc::Grant;
use crate::problem::{Code, Problem, internal};

impl Server {
    /// Issues the certificate that an ID token entitles the key of a signing request to.
    pub(super) async fn login(&self, actor: &str, id_token: &str, request: &[u8]) -> Result<Answer, Problem> {
        let oidc = self.oidc.as_ref().ok_or_else(|| {
            let problem = Problem::new(Code::NotFound, "This authority has no OpenID provider.");
            problem.hint("An operator adds `[oidc]` to the issuer's configuration.")
        })?;
        // First, so that the parser of signing requests gets no bytes of an unauthenticated caller.
        let claims = oidc.verify(id_token)?;
        let request = CertificateRequest::from_bytes(request);
        let request = request.map_err(|error| Problem::new(Code::RequestUnusable, format!("{error}.")))?;
        let (issuing, env) = (self.ca.current(), &self.keys.env);
        let Grant { role, name, mut validity, account, group } =
            oidc.grant(&claims, &request.public_key_der(), env.clock.unix_ms())?;
        // Only now, or forged tokens could use up the limit.
        self.logins.count(&*env.clock)?;
        let identity = Identity { cluster: issuing.ca.cluster().clone(), role, name };
        record_action(&self.audit, actor, "sign in", &identity, &[("account", &account), ("group", &group)]).await?;
        validity.not_after_s = validity.not_after_s.min(issuing.ca.not_after_s());
        let issued = issuing.ca.issue_for(&request, &identity, &[], validity, &*env.rng);
        let certificate_pem = issuing.chain(issued.map_err(|error| internal("a certificate was not issued", &error))?);
        Ok(Answer::SignedIn(SignedIn { identity, certificate_pem, not_after_s: validity.not_after_s }))
    }
}
