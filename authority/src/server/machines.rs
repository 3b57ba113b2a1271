//! The operators' calls for machines, data centers and the schema, and the call by which a machine enrols before it has
//! a certificate.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::http::{
    AttributeSchema, DataCenterList, DataCenterView, DrainRequest, Drained, EnrolRequest, Enrolled, LabelView,
    MachinePage, MachineToken, MachineTokenRequest, Network, Revocation, RevocationRequest, SchemaChecked, SchemaFile,
};
use cinnabar_authority_api::records::Because;
use cinnabar_authority_api::schema::Label;
use cinnabar_authority_api::{DataCenterId, MachineId, Schema};

use super::Request;
use super::answers::{Answer, Reply};
use super::callers::Caller;
use crate::customers::policies::revocation::unrotated;
use crate::input::fields::{missing, unknown};
use crate::limits::UPSTREAMS_MAX;
use crate::machines::Selection;
use crate::problem::{Code, Problem, not_found};

/// Machines on one page of their list.
const MACHINES_PAGE: usize = 1_000;

pub(super) fn machine_id(text: &str, pointer: impl Into<std::borrow::Cow<'static, str>>) -> Result<MachineId, Problem> {
    text.parse().map_err(|error| Problem::new(Code::InvalidField, format!("{error}.")).at(pointer))
}

/// A set of machine ids from their names.
pub(super) fn machine_ids<'a>(names: impl Iterator<Item = &'a str>) -> Result<BTreeSet<MachineId>, Problem> {
    names.enumerate().map(|(n, name)| machine_id(name, format!("/machines/{n}"))).collect()
}

/// `POST /v1/enrol`: a token and a signing request for a certificate.
pub(super) async fn enrol(request: Request) -> Reply<Enrolled> {
    let EnrolRequest { token, csr } = request.json()?;
    let (machine, issued) = request.api.machines()?.enrol(token.expose(), csr.as_bytes()).await?;
    let network = request.api.app.get().map(|app| {
        let inventory = app.inventory.load();
        let upstreams = inventory.upstreams(&machine).iter().chain(&app.conf.voters).take(UPSTREAMS_MAX);
        let address = inventory.address(&machine).map(String::from);
        Network { authority: app.conf.address(), upstreams: upstreams.cloned().collect(), address }
    });
    Answer::ok(&Enrolled { certificate: issued.certificate_pem, ca: issued.ca_pem, network })
}

/// `POST /v1/machine_tokens`
pub(super) async fn token(request: Request) -> Reply<MachineToken> {
    let operator = request.operator();
    let machine = machine_id(&request.json::<MachineTokenRequest>()?.machine, "/machine")?;
    let machines = request.api.machines()?;
    let grant = match &request.caller {
        Caller::Provisioner(provisioner) => machines.first_token(provisioner, &machine).await?,
        _ => machines.token(&operator?, &machine).await?,
    };
    Answer::ok(&grant)
}

/// `GET /v1/machines`
pub(super) async fn list(request: Request) -> Reply<MachinePage> {
    let after = request.query.get("after").map(|text| machine_id(text, "")).transpose()?;
    let page = request.api.machines()?.list(after.as_ref(), MACHINES_PAGE);
    let next = (page.len() == MACHINES_PAGE).then(|| page.last().map(|machine| machine.id.clone()));
    Answer::ok(&MachinePage { machines: page, next: next.flatten() })
}

/// `POST /v1/machines:revoke`
pub(super) async fn revoke(request: Request) -> Reply<Revocation> {
    let RevocationRequest { machines: ids, policy: filter, reason, rotate, dry_run } = request.json()?;
    if rotate && request.session.is_some() {
        let problem = Problem::new(Code::Forbidden, "A session of the console cannot start a rotation.");
        return Err(problem.at("/rotate").hint("Run `cinnabar machine revoke --rotate`."));
    }
    let selection = match (ids.is_empty(), filter) {
        (false, None) => {
            let parsed = ids.iter().enumerate().map(|(n, id)| machine_id(id, format!("/machines/{n}")));
            Selection::Ids(parsed.collect::<Result<_, _>>()?)
        }
        (true, Some(filter)) => Selection::Where(filter),
        (false, Some(_)) => {
            let detail = "Name machines, or describe them by a policy; not both.";
            return Err(Problem::new(Code::ExclusiveFields, detail).at("/policy"));
        }
        (true, None) => return Err(missing("machines")),
    };
    let mut revocation = request.api.machines()?.revoke(&request.actor(), &selection, &reason, dry_run).await?;
    if rotate && !dry_run && !revocation.unrotated.needs_rotation.is_empty() {
        let because = Because::Machines(revocation.unrotated.needs_rotation.clone());
        let started = match request.api.admin() {
            Ok(admin) => admin.rotations.start(&request.actor(), because, false).await,
            Err(problem) => Err(problem),
        };
        match started {
            Ok(status) => revocation.rotation_started = status.rotation.map(|rotation| rotation.generation),
            Err(problem) => {
                let reason = format!("{} {}", problem.detail(), problem.advice().unwrap_or_default());
                revocation.rotation_refused = Some(reason.trim_end().to_owned());
            }
        }
        revocation.unrotated = unrotated(&request.api.uploads.publisher.record_index().read(), &BTreeSet::new());
    }
    Answer::ok(&revocation)
}

/// `GET /v1/data_centers`
pub(super) async fn data_centers(request: Request) -> Reply<DataCenterList> {
    let inventory = request.api.policies().inventory();
    let record_index = request.api.uploads.publisher.record_index().read();
    let mut counts: BTreeMap<&DataCenterId, (u32, u32)> = BTreeMap::new();
    for (_, machine) in record_index.trusted() {
        let count = counts.entry(&machine.data_center).or_default();
        count.0 += 1;
        count.1 += u32::from(machine.state == cinnabar_authority_api::records::MachineState::Live);
    }
    let ids: Vec<DataCenterId> = inventory.data_centers.values().map(|center| center.id.clone()).collect();
    let silent = request.api.machines.as_ref().map(|machines| machines.silent(&ids)).unwrap_or_default();
    let rows = inventory.data_centers.values().map(|center| {
        let (machines, live) = counts.get(&center.id).copied().unwrap_or_default();
        let is_silent = machines > 0 && silent.contains(&center.id);
        DataCenterView { id: center.id.clone(), country: center.country.clone(), machines, live, silent: is_silent }
    });
    Answer::ok(&DataCenterList { data_centers: rows.collect() })
}

async fn set_state(request: Request, drains: bool) -> Reply<Drained> {
    let DrainRequest { data_center: name, force, dry_run } = request.json()?;
    if force.is_some() && !drains {
        return Err(unknown("force"));
    }
    let id: DataCenterId = name.parse().map_err(|_| not_found("data center"))?;
    let machines = request.api.machines()?;
    let done = match drains {
        true => machines.drain(&request.actor(), &id, force.unwrap_or(false), dry_run).await?,
        false => machines.undrain(&request.actor(), &id, dry_run).await?,
    };
    Answer::ok(&done)
}

/// `POST /v1/data_centers:drain`
pub(super) async fn drain(request: Request) -> Reply<Drained> {
    set_state(request, true).await
}

/// `POST /v1/data_centers:undrain`
pub(super) async fn undrain(request: Request) -> Reply<Drained> {
    set_state(request, false).await
}

fn shown(schema: &Schema) -> BTreeMap<String, LabelView> {
    let view = |label| match label {
        Label::Country => LabelView::Country,
        Label::DataCenter => LabelView::DataCenter,
        Label::Listed { values, default } => LabelView::Values { values, default },
        Label::Set(members) => LabelView::Set { members },
    };
    schema.labels().iter().map(|(name, label)| (name.clone(), view(label.clone()))).collect()
}

/// `GET /v1/schema`: the labels, and those that some live machine does not have yet.
pub(super) async fn schema(request: Request) -> Reply<AttributeSchema> {
    let (version, schema, missing) = request.api.policies().schema()?;
    Answer::ok(&AttributeSchema { version: version.get(), labels: shown(&schema), not_issued_everywhere: missing })
}

/// `POST /v1/schema:check`: would this schema file be accepted?
pub(super) async fn check_schema(request: Request) -> Reply<SchemaChecked> {
    let SchemaFile { schema: text } = request.json()?;
    let refused = |error: &dyn std::fmt::Display| Problem::new(Code::InvalidField, format!("{error}.")).at("/schema");
    let fresh = Schema::from_toml(&text).map_err(|error| refused(&error))?;
    let (_, old, _) = request.api.policies().schema()?;
    fresh.extends(&old).map_err(|error| refused(&error))?;
    Answer::ok(&SchemaChecked { labels: shown(&fresh), changes: fresh != old })
}
