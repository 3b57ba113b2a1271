//! The control socket of `serve`: it reports the status, and seals the record-signing key to other recipients.

use std::sync::Arc;

use cinnabar_custody::control::{Answer, Handler, IssuedPem, Request};
use cinnabar_custody::directory::KeyDirectory;
use cinnabar_custody::recipients::{self, KeySelection};
use cinnabar_custody::remote::Remote;
use cinnabar_runtime::Env;

use crate::audit::Audit;

/// The parts of the process that work without the store.
#[derive(Clone)]
pub(super) struct Local {
    pub custody: Arc<KeyDirectory>,
    pub audit: Arc<Audit>,
    pub issuer: Arc<Remote>,
    pub env: Env,
}

impl Handler for Local {
    fn execute(&self, request: Request, actor: &str) -> Result<Option<IssuedPem>, String> {
        match request {
            Request::Status => Ok(None),
            Request::Recipients { with, wanted } if wanted.which == KeySelection::Records => {
                let changed = recipients::change(&self.custody, &self.audit, actor, &with, &wanted, |_, opener, to| {
                    self.custody.change_record_recipients(opener, to, &*self.env.rng)
                });
                changed.map(|()| None)
            }
            _ => {
                Err("the keys are in the issuer's folder: name that one, or the one above both, with --dir".to_owned())
            }
        }
    }

    async fn status(&self) -> Answer {
        self.issuer.refresh().await;
        Answer::status(&self.custody, &self.audit, self.issuer.state().ok())
    }
}
