//! The operators' call that ends a restore.

use cinnabar_authority_api::http::{StoreRequest, StoreTaken};
use cinnabar_kv_api::StoreId;

use super::Request;
use super::answers::{Answer, Reply};
use crate::problem::{Code, Problem};

/// `POST /v1/history`
pub(super) async fn take(request: Request) -> Reply<StoreTaken> {
    let StoreRequest { store_id } = request.json()?;
    let store_id: StoreId = store_id
        .parse()
        .map_err(|_| Problem::new(Code::InvalidField, "A store id has 32 hexadecimal digits.").at("/store_id"))?;
    Answer::ok(&request.api.admin()?.restore.take(&request.actor(), store_id).await?)
}
