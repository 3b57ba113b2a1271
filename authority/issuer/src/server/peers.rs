//! The calls for the other authorities of the cluster: they get this issuer's new keys and its audit log.

use cinnabar_authority_api::Generation;
use cinnabar_key_storage::audit::mirror::Position;
use cinnabar_key_storage::calls::{Answer, Exported, PublicKeyDigest};
use cinnabar_key_storage::control::Approval;
use cinnabar_key_storage::start::on_core;

use super::Server;
use crate::audit::actions::record_action;
use crate::digest::sha256;
use crate::key_storage::Secret;
use crate::problem::{Code, Problem, internal};
use crate::replication::{self, Key};

impl Server {
    pub(super) async fn export(&self, actor: &str, which: Exported) -> Result<Answer, Problem> {
        record_action(&self.audit, actor, "export key to other issuers", &which, &[]).await?;
        let (keys, ca, rng) = (self.keys.key_storage.clone(), self.ca.ca(), self.keys.env.rng.clone());
        on_core(&self.keys.cores, move || replication::export(&keys, &ca, which, &*rng)).await?.map(Answer::Wrapped)
    }

    pub(super) async fn import(
        &self,
        actor: &str,
        wrapped: &[u8],
        keep_next_ca: bool,
        named: &[(Generation, PublicKeyDigest)],
    ) -> Result<Answer, Problem> {
        let _one_at_a_time = self.ca.changing.lock().await;
        let key = Key::open(&self.ca.ca(), wrapped)?;
        if keep_next_ca && key.name() == Exported::NextCa {
            return Err(Problem::new(Code::Conflict, "The CA is being replaced already."));
        }
        if let Key::Generation(generation, public, _) = &key
            && let Some((_, digest)) = named.iter().find(|(named, _)| named == generation)
        {
            if *digest != sha256(public) {
                return Err(Problem::new(Code::Conflict, format!("The records name another key for {}.", key.name())));
            }
            self.destroy_unnamed(actor, *generation, public).await?;
        }
        record_action(&self.audit, actor, "import key of another issuer", &key.name(), &[]).await?;
        let (keys, rng) = (self.keys.key_storage.clone(), self.keys.env.rng.clone());
        on_core(&self.keys.cores, move || replication::import(&keys, &key, &*rng)).await?.map(|()| Answer::Done)
    }

    /// Destroys a secret key that has this generation's number, but not its public key.
    async fn destroy_unnamed(&self, actor: &str, generation: Generation, public: &[u8]) -> Result<(), Problem> {
        let keys = &self.keys.key_storage;
        let is_other = keys.unsigned_system_public(generation).is_ok_and(|known| known.to_bytes() != public);
        if !is_other || !keys.has(Secret::System(generation)) {
            return Ok(());
        }
        self.approvals.check(keys, Approval::Destroy(generation), self.keys.env.clock.now())?;
        let subject = format!("unused key with the number {generation}");
        record_action(&self.audit, actor, "destroy system secret key", &subject, &[]).await?;
        self.keys.destroy_generation(generation).await
    }

    pub(super) async fn audit_lines(&self, after: Position) -> Result<Answer, Problem> {
        let audit = self.audit.clone();
        let lines = on_core(&self.keys.cores, move || audit.lines_after(&after)).await?;
        lines.map(Answer::Lines).map_err(|error| internal("the audit log cannot be read", &error))
    }
}
