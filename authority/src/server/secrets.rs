//! The native calls for secrets that are not certificates. A secret is uploaded as base64 and is never returned.

use base64ct::{Base64, Encoding};
use cinnabar_abe::SecretBytes;
use cinnabar_abe::limits::SECRET_BYTES_MAX;
use cinnabar_authority_api::http::{Deleted, SecretPage, SecretPut, SecretText, SecretUpload, SecretView};
use cinnabar_authority_api::records::PolicyRef;
use cinnabar_authority_api::{RecordKey, SecretName, ZoneId};
use zeroize::Zeroize;

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::policies::comparison::Comparison;
use crate::customers::policies::effective::OwnPolicy;
use crate::customers::uploads::Upload;
use crate::problem::{Code, Problem, not_found};
use crate::records::exposed::is_secret_exposed;
use crate::records::record_index::RecordIndex;

fn bytes(text: &SecretText) -> Result<SecretBytes, Problem> {
    let refused = |detail: String| Problem::new(Code::InvalidField, detail).at("/secret");
    let most = SECRET_BYTES_MAX.div_ceil(3) * 4;
    if text.expose().len() > most {
        return Err(Problem::new(Code::RequestTooLarge, format!("A secret has at most {SECRET_BYTES_MAX} bytes."))
            .at("/secret"));
    }
    let mut room = vec![0; text.expose().len() / 4 * 3 + 3];
    let decoded = Base64::decode(text.expose(), &mut room).map(<[u8]>::len);
    let Ok(len) = decoded else {
        room.zeroize();
        return Err(refused("`secret` is not base64.".to_owned()).hint("send what `base64 -w 0 FILE` prints"));
    };
    room.truncate(len);
    let secret = SecretBytes::new(room);
    if secret.is_empty() || secret.len() > SECRET_BYTES_MAX {
        return Err(refused(format!("A secret has 1 to {SECRET_BYTES_MAX} bytes.")));
    }
    Ok(secret)
}

pub(super) async fn put(request: Request) -> Reply<SecretPut> {
    let (zone, name) = (request.zone()?, request.name::<SecretName>("secret")?);
    let SecretUpload { secret, policy, acknowledge, compromised } = request.json()?;
    let upload = Upload { policy, policy_pointer: "/policy", acknowledge, compromised, ..Upload::default() };
    let key = RecordKey::Secret(zone.clone(), name.clone());
    let own = {
        let record_index = request.api.uploads.publisher.record_index().read();
        record_index.policy_of(&key).and_then(|policy| OwnPolicy::of(&record_index, &policy))
    };
    let before = request.api.uploads.before(&key);
    let (decision, index) =
        request.api.uploads.put_secret(&request.actor(), &zone, name.clone(), bytes(&secret)?, upload).await?;
    let least = request.api.zones.get(&zone)?.limits.data_centers_min;
    let is_narrowed = own.is_none_or(|own| own.is_narrowed_by(&decision.compiled.policy, &mut Comparison::default()));
    let (policy, before) = (decision.shown_text().to_owned(), before.filter(|_| is_narrowed));
    Answer::ok(&SecretPut { name, zone, policy, placement: decision.placement(least), index, before })
}

fn view(record_index: &RecordIndex, zone: &ZoneId, name: &SecretName, policy: &PolicyRef) -> SecretView {
    let canonical = record_index.policy(policy).map(|info| info.record.canonical.clone()).unwrap_or_default();
    let key = RecordKey::Secret(zone.clone(), name.clone());
    SecretView {
        name: name.clone(),
        zone: zone.clone(),
        policy: canonical,
        policy_id: policy.id.0.to_string(),
        version: record_index.standing(&key).version,
        exposed: is_secret_exposed(record_index, zone, name, policy),
    }
}

pub(super) async fn get(request: Request) -> Reply<SecretView> {
    let (zone, name) = (request.zone()?, request.name::<SecretName>("secret")?);
    let record_index = request.api.uploads.publisher.record_index().read();
    let policy = record_index.secrets().get(&(zone.clone(), name.clone())).ok_or_else(|| not_found("secret"))?;
    Answer::ok(&view(&record_index, &zone, &name, policy))
}

pub(super) async fn list(request: Request) -> Reply<SecretPage> {
    let zone = request.zone()?;
    let paging = request.query.paging()?;
    let record_index = request.api.uploads.publisher.record_index().read();
    if !record_index.zones().contains_key(&zone) {
        return Err(not_found("zone"));
    }
    let total = record_index.secrets_of(&zone).count();
    let range = paging.range(total);
    let on_page = record_index.secrets_of(&zone).skip(range.start).take(range.len());
    let secrets = on_page.map(|(name, policy)| view(&record_index, &zone, name, policy)).collect();
    Answer::ok(&SecretPage { secrets, paging, total })
}

pub(super) async fn delete(request: Request) -> Reply<Deleted> {
    let (zone, name) = (request.zone()?, request.name::<SecretName>("secret")?);
    Answer::ok(&request.api.uploads.delete_secret(&request.actor(), &zone, &name).await?)
}
