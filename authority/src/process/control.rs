//! The control socket of `serve`: it reports the status, and seals the record-signing key to other recipients.

use std::sync::Arc;

use cinnabar_key_storage::control::{Answer, Handler, IssuedPem, Request};
use cinnabar_key_storage::directory::KeyDirectory;
use cinnabar_key_storage::recipients::{self, KeySelection};
use cinnabar_key_storage::remote::Remote;
use cinnabar_runtime::Env;

use crate::audit::Audit;

/// The parts of the process that work without the store.
#[derive(Clone)]
pub(super) struct Local {
    pub key_storage: Arc<KeyDirectory>,
    pub audit: Arc<Audit>,
    pub issuer: Arc<Remote>,
    pub env: Env,
}

impl Handler for Local {
    fn execute(&self, request: Request, actor: &str) -> Result<Option<IssuedPem>, String> {
        match request {
            Request::Status => Ok(None),
            Request::Recipients { with, wanted } if wanted.which == KeySelection::Records => {
                let changed =
                    recipients::change(&self.key_storage, &self.audit, actor, &with, &wanted, |_, opener, to| {
                        self.key_storage.change_record_recipients(opener, to, &*self.env.rng)
                    });
                changed.map(|()| None)
            }
            _ => {
                Err("the keys are in the issuer's directory: name that one, or the one above both, with --dir"
                    .to_owned())
            }
        }
    }

    async fn status(&self) -> Answer {
        self.issuer.refresh().await;
        Answer::status(&self.key_storage, &self.audit, self.issuer.state().ok())
    }
}
