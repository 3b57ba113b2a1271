//! The records that a reader may see.

use std::sync::Arc;

use cinnabar_kv_api::limits::{KEY_BYTES_MAX, SERVICE_PREFIX};
pub use cinnabar_runtime::users::LocalUser;
use cinnabar_runtime::{Identity, NodeName, Role};

use crate::state::namespace::{Namespace, Namespaces};

/// Rights of a reader. They depend on the namespaces' settings, so each read checks them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// Everything: operators, nodes, and on this machine root and the node's own user.
    All,
    /// Everything outside of namespaces: the authority.
    Core,
    /// The namespaces that list this service as a writer.
    Service(NodeName),
    /// The namespaces that list this local user, or one of its groups.
    User(Arc<LocalUser>),
}

/// A read that is not allowed; the message has the fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Denied(String);

impl Access {
    /// The rights of a certificate.
    pub fn of(identity: &Identity) -> Self {
        match identity.role {
            Role::Service => Self::Service(identity.name.clone()),
            Role::Authority => Self::Core,
            _ => Self::All,
        }
    }

    /// May it read the records outside of namespaces?
    pub fn reads_core(&self) -> bool {
        matches!(self, Self::All | Self::Core)
    }

    /// May it read this namespace?
    pub fn reads(&self, space: &Namespace) -> bool {
        let settings = &space.settings;
        match self {
            Self::All => true,
            Self::Core => false,
            Self::Service(name) => settings.writers.contains(name),
            Self::User(user) => {
                settings.read_users.contains("*")
                    || user.users.iter().any(|name| settings.read_users.contains(name))
                    || user.groups.iter().any(|name| settings.read_groups.contains(name))
            }
        }
    }

    /// May it read this full key?
    ///
    /// # Errors
    /// [`Denied`], the same for a namespace that does not exist.
    pub fn check(&self, namespaces: &Namespaces, key: &[u8]) -> Result<(), Denied> {
        let is_core = !key.starts_with(SERVICE_PREFIX);
        if *self == Self::All || is_core && self.reads_core() || namespaces.of(key).is_some_and(|it| self.reads(it)) {
            return Ok(());
        }
        let key = key[..key.len().min(KEY_BYTES_MAX)].escape_ascii();
        let (reader, list) = match self {
            Self::Service(name) => (format!("service {name}"), "writers"),
            Self::User(user) => (format!("user {}", user.users.first().map_or("", String::as_str)), "readers"),
            Self::All | Self::Core => return Err(Denied(format!("denied: `{key}` is not for the authority"))),
        };
        Err(Denied(format!(
            "denied: `{key}` is not for {reader}: use keys under service/NAMESPACE/, of a namespace that has it among \
             its {list} (`cinnabar namespace create` or `set`)"
        )))
    }

    /// May it scan or watch this prefix? Except for a service, a prefix may span namespaces; the reader then sees those
    /// that it may read.
    ///
    /// # Errors
    /// As [`Access::check`].
    pub fn check_prefix(&self, namespaces: &Namespaces, prefix: &[u8]) -> Result<(), Denied> {
        let is_inside = cinnabar_kv_api::namespace::split(prefix).is_some();
        let spans = !is_inside && (SERVICE_PREFIX.starts_with(prefix) || prefix.starts_with(SERVICE_PREFIX));
        if spans && !matches!(self, Self::Service(_)) { Ok(()) } else { self.check(namespaces, prefix) }
    }
}
