//! Names callers in reports about requests, and decides who may see those names and their keys. No I/O.

use plinth_service::KnownUser;
use plinth_system_config::{ANONYMOUS, Permission};
use plinth_types::{Key, KeyRange, UserName};

use super::principal::{Principal, Role};

/// The sender of a request. Cloning it does not allocate.
#[derive(Clone, Debug)]
pub(crate) enum CallerName {
    Role(&'static str),
    User(UserName),
}

impl CallerName {
    pub(crate) fn of(principal: &Principal) -> CallerName {
        // No user's name has parentheses.
        match principal.role() {
            Role::Open => CallerName::Role(ANONYMOUS),
            Role::Service => CallerName::Role("(service)"),
            Role::Administrator => CallerName::Role("(administrator)"),
            Role::User(known) => CallerName::User(known.name.clone()),
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        match self {
            CallerName::Role(name) => name,
            CallerName::User(name) => name.as_str(),
        }
    }
}

/// The reader of a report.
pub enum Viewer {
    /// Sees all keys and callers.
    Administrator,
    /// Any caller of a cluster without users.
    Open,
    /// Sees only the keys that it may read, and no other callers.
    User(KnownUser),
    /// A caller who may read the cluster's state, but no keys.
    Unauthenticated,
}

impl Viewer {
    /// Returns the viewer that a principal is.
    pub fn of(principal: &Principal) -> Viewer {
        match principal.role() {
            Role::Open => Viewer::Open,
            Role::User(known) if !known.user.administers() => Viewer::User(known.clone()),
            Role::Service | Role::Administrator | Role::User(_) => Viewer::Administrator,
        }
    }

    /// Returns true if reports may hide users' keys or callers from this viewer.
    pub fn is_restricted(&self) -> bool {
        matches!(self, Viewer::User(_) | Viewer::Unauthenticated)
    }

    /// The key may have been shortened, so the viewer must be able to read every key that begins with it.
    pub fn sees_key(&self, key: &Key) -> bool {
        match self {
            Viewer::Administrator => true,
            Viewer::Open => !key.is_system(),
            Viewer::User(known) => {
                let rights = &known.rights;
                !key.is_system()
                    && (rights.is_root
                        || rights.covers(Permission::Read, &KeyRange::of_prefix(key)))
            }
            Viewer::Unauthenticated => false,
        }
    }

    /// Returns true if the viewer may see this caller's name and address.
    pub fn sees_caller(&self, name: &str) -> bool {
        match self {
            Viewer::Administrator | Viewer::Open => true,
            // Anonymous callers share a name, but are strangers to each other.
            Viewer::User(known) => known.name.as_str() == name && name != ANONYMOUS,
            Viewer::Unauthenticated => false,
        }
    }
}
