//! Calls for the services of this machine: certificates, secrets, the reason why a key is not available, and the state
//! of the node.
//!
//! Invariant: certificates are public. A secret is returned only to processes of users that the configuration lists;
//! the kernel reports the user. The key of a certificate is never returned.

use std::sync::Arc;

use cinnabar_authority_api::{SecretName, ZoneId};
use cinnabar_edge_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_edge_api::proto;
use cinnabar_edge_api::proto::agent_server::{Agent, AgentServer};
use cinnabar_edge_api::{Rejection, micros};
use cinnabar_kv::replica::Replica;
use cinnabar_runtime::Shutdown;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::catalog::{Catalog, hostname};
use super::local::check_user;
use super::sign::SignService;
use crate::distance::Distances;
use crate::keyring::Keyring;
use crate::readiness::Readiness;
use crate::record_index::{CertRef, CertView, RecordIndex, Staleness};
use crate::router::Router;
use crate::signer::metrics::SignPath;

/// Serves certificates, secrets and status to the services of this machine.
#[allow(missing_docs, reason = "the names are the types'")]
pub struct AgentService {
    pub record_index: RecordIndex,
    pub catalog: Arc<Catalog>,
    pub keyring: Keyring,
    pub router: Arc<Router>,
    pub readiness: Readiness,
    pub sign: Arc<SignService>,
    /// The simulated distances, if there are any.
    pub distances: Option<Arc<Distances>>,
    /// The replica, which knows this node's upstream.
    pub replica: Arc<Replica>,
    /// Users of this machine who may read secrets, by number.
    pub secret_uids: Vec<u32>,
    pub staleness: Staleness,
    /// Are the attribute keys in an unencrypted file?
    pub insecure: bool,
    pub version: String,
    pub shutdown: Shutdown,
}

impl AgentService {
    /// The service with its limits.
    pub fn into_server(self) -> AgentServer<Self> {
        AgentServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Holders of a certificate's key, in the order in which this node would send requests to them. Holders that it
    /// would not use come last.
    fn holders(&self, cert: &CertView) -> Vec<proto::ExplainedHolder> {
        let count = |machines: usize| u32::try_from(machines).unwrap_or(u32::MAX);
        let holders = self.record_index.holders(cert);
        let order = self.router.order(&holders);
        let shown = holders.data_centers.iter().map(|(center, machines)| {
            let rank = order.iter().position(|ranked| ranked.data_center == *center);
            let asked = rank.map(|rank| &order[rank]);
            proto::ExplainedHolder {
                data_center: center.to_string(),
                machines: count(machines.len()),
                healthy: asked.map_or(0, |asked| count(asked.healthy)),
                round_trip_us: asked.and_then(|asked| asked.round_trip).map_or(0, micros),
                rank: rank.map_or(0, |rank| count(rank + 1)),
            }
        });
        let mut shown: Vec<_> = shown.collect();
        shown.sort_by_key(|holder| (holder.rank == 0, holder.rank));
        shown
    }

    fn explained(&self, cert: &CertRef) -> proto::ExplainedCertificate {
        let why_not = self.keyring.why_not(&cert.cert.policy);
        proto::ExplainedCertificate {
            zone: cert.cert.zone.to_string(),
            id: cert.cert.id.to_string(),
            version: cert.cert.version(),
            key_type: cert.cert.key_type.to_string(),
            policy: cert.cert.policy_text.clone(),
            compiled: cert.policy.to_string(),
            here: why_not.is_none(),
            why: why_not.unwrap_or_default(),
            holders: self.holders(cert),
        }
    }
}

#[tonic::async_trait]
impl Agent for AgentService {
    async fn certificates(
        &self,
        request: Request<proto::CertificatesRequest>,
    ) -> Result<Response<proto::CertificatesResponse>, Status> {
        Ok(Response::new(self.catalog.certificates(request.get_ref())?))
    }

    async fn list_certificates(
        &self,
        request: Request<proto::ListCertificatesRequest>,
    ) -> Result<Response<proto::ListCertificatesResponse>, Status> {
        let user = check_user(&request, self.sign.uids())?;
        Ok(Response::new(self.catalog.list(user, request.into_inner()).await?))
    }

    type WatchCertificatesStream = BoxStream<'static, Result<proto::CertificatesChanged, Status>>;

    async fn watch_certificates(
        &self,
        request: Request<proto::WatchCertificatesRequest>,
    ) -> Result<Response<Self::WatchCertificatesStream>, Status> {
        check_user(&request, self.sign.uids())?;
        let shutdown = self.shutdown.clone();
        let notices = self.catalog.watch().take_until(async move { shutdown.wait().await });
        Ok(Response::new(notices.map(Ok).boxed()))
    }

    async fn secret(&self, request: Request<proto::SecretRequest>) -> Result<Response<proto::SecretResponse>, Status> {
        check_user(&request, &self.secret_uids)?;
        let proto::SecretRequest { zone, name } = request.into_inner();
        let zone: ZoneId = zone.parse().map_err(|error| Status::invalid_argument(format!("zone: {error}")))?;
        let name: SecretName = name.parse().map_err(|error| Status::invalid_argument(format!("name: {error}")))?;
        let secret = self.keyring.secret(&zone, &name).await.map_err(|error| Status::from(Rejection::from(error)))?;
        Ok(Response::new(proto::SecretResponse { secret: secret.expose().to_vec().into() }))
    }

    async fn explain(
        &self,
        request: Request<proto::ExplainRequest>,
    ) -> Result<Response<proto::ExplainResponse>, Status> {
        let hostname = hostname(&request.into_inner().hostname).map_err(Status::invalid_argument)?;
        let (certificates, problem) = match self.record_index.serving(&hostname) {
            Ok(found) => (found.iter().map(|(_, view)| self.explained(view)).collect(), String::new()),
            Err(error) => (Vec::new(), error.to_string()),
        };
        let trust = self.record_index.trust();
        Ok(Response::new(proto::ExplainResponse {
            certificates,
            problem,
            head_age_ms: trust.head_age_ms,
            checkpoint_age_ms: trust.checkpoint_age_ms,
            applied_index: self.record_index.local().applied_index(),
        }))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        let trust = self.record_index.trust();
        let mut alarms = self.record_index.alarms(&self.staleness);
        let generation = self.keyring.generation();
        if self.insecure {
            alarms.push("this machine's attribute keys are in a plain file".to_owned());
        }
        if generation == 0 {
            alarms.push("this machine has no attribute key: it signs nothing itself".to_owned());
        }
        let unproven = self.keyring.unproven();
        if unproven > 0 {
            alarms.push(format!("{unproven} policy keys do not open with this machine's attribute key"));
        }
        let refused = self.record_index.refused();
        if refused > 0 {
            alarms.push(format!("{refused} records are refused: their names are not served"));
        }
        alarms.extend(self.readiness.check().err());
        let fed_by = self.replica.path().last().cloned();
        Ok(Response::new(proto::StatusResponse {
            machine: self.record_index.me().to_string(),
            data_center: self.record_index.data_center().map(|center| center.to_string()).unwrap_or_default(),
            country: self.record_index.country().unwrap_or_default(),
            health: trust.word().to_owned(),
            alarms,
            applied_index: self.record_index.local().applied_index(),
            behind_ms: trust.checkpoint_age_ms,
            head_age_ms: trust.head_age_ms,
            generation,
            version: self.version.clone(),
            fed_by: fed_by.unwrap_or_default(),
            demo: trust.demo,
            insecure_machine_key: self.insecure,
            signed_here: self.sign.signed(SignPath::Local),
            signed_elsewhere: self.sign.signed(SignPath::Remote),
            signed_for_others: self.sign.signed(SignPath::Peer),
            records_refused: u64::try_from(refused).unwrap_or(u64::MAX),
            proven_generation: self.keyring.proven_generation(),
        }))
    }

    async fn set_distance(
        &self,
        request: Request<proto::SetDistanceRequest>,
    ) -> Result<Response<proto::SetDistanceResponse>, Status> {
        check_user(&request, &self.secret_uids)?;
        if !self.record_index.trust().demo {
            return Err(Status::failed_precondition("distances are simulated in a demonstration only"));
        }
        let proto::SetDistanceRequest { data_center, round_trip_us } = request.into_inner();
        let center = data_center.parse().map_err(|error| Status::invalid_argument(format!("data_center: {error}")))?;
        let distances = self.distances.as_ref();
        let distances = distances.ok_or_else(|| Status::failed_precondition("this node has no distances to set"))?;
        distances.set(center, round_trip_us).map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(proto::SetDistanceResponse {}))
    }
}
