//! The HTTP API.

use std::sync::Arc;

use super::kv::KvService;

/// The routes under `/v1/`.
pub fn router(_kv: Arc<KvService>) -> axum::Router {
    axum::Router::new()
}
