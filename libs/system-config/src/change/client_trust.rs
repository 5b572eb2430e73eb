//! Changes of the authorities and the revoked certificates of etcd's clients.

use std::collections::BTreeSet;

use plinth_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::{ClientTrust, Recorded, Supply, has_private_key};

/// The maximum size of all authorities. A configuration travels to every service.
const MAX_AUTHORITY_BYTES: usize = 256 << 10;
/// The maximum number of revoked certificates.
const MAX_REVOKED: usize = 10_000;
/// The maximum digits of a serial number. X.509 allows 40, but some authorities exceed that.
const MAX_SERIAL_DIGITS: usize = 64;

/// A change of [`ClientTrust`]. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientTrustChange {
    /// An administrator replaces the parts that are not null.
    Set {
        /// The new authorities.
        authorities: Option<Vec<String>>,
        /// The new serial numbers.
        revoked: Option<BTreeSet<String>>,
    },
    /// A gateway reports the files of its flags.
    Report {
        /// Unless null, these replace the authorities that no administrator has set.
        authorities: Option<Vec<String>>,
        /// These are added, so that a node with an old list makes no certificate valid again.
        revoked: BTreeSet<String>,
    },
    /// An administrator ends the need for certificates.
    Remove,
}

impl ClientTrustChange {
    /// Describes the change for the history of events.
    #[must_use]
    pub const fn describe(&self) -> &'static str {
        match self {
            ClientTrustChange::Set { .. } => {
                "the authorities or revoked certificates of etcd's clients are set"
            }
            ClientTrustChange::Report { .. } => {
                "the authorities or revoked certificates of etcd's clients are taken from a gateway's files"
            }
            ClientTrustChange::Remove => "etcd's clients no longer need certificates",
        }
    }
}

/// Why a [`ClientTrustChange`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientTrustError {
    /// Revoked certificates mean nothing without an authority.
    #[error("etcd's clients have no trusted authority; name at least one")]
    NoAuthority,
    /// The configuration is not secret.
    #[error("the authorities contain a private key; supply only certificates")]
    PrivateKey,
    /// A number in another spelling would never match.
    #[error("{0:?} is not a serial number in lower-case hexadecimal without leading zeros")]
    SerialNumber(String),
    /// The configuration would be too large.
    #[error(
        "the configuration holds at most {MAX_AUTHORITY_BYTES} bytes of authorities and {MAX_REVOKED} revoked \
         certificates; leave out the expired ones, or give a longer list to every node with --etcd-client-crl"
    )]
    TooLarge,
    /// The node's gateway would undo the removal.
    #[error("{0} runs with --etcd-client-ca; remove that flag from every node first")]
    Protected(NodeId),
}

impl Recorded {
    /// Returns the configuration after the change, or `None` if nothing changes.
    ///
    /// # Errors
    /// The change is invalid, or a node of `supply` would undo it.
    pub fn with_client_trust(
        &self,
        change: &ClientTrustChange,
        supply: &Supply,
    ) -> Result<Option<Recorded>, ClientTrustError> {
        let mut trust = self.config.client_trust.clone();
        match change.clone() {
            ClientTrustChange::Set { authorities, revoked } => {
                let trust = trust.get_or_insert_default();
                if let Some(authorities) = authorities {
                    trust.authorities = authorities;
                    trust.set_by_administrator = true;
                }
                if let Some(revoked) = revoked {
                    trust.revoked = revoked;
                }
            }
            ClientTrustChange::Report { authorities, revoked } => {
                let trust = trust.get_or_insert_default();
                if let Some(authorities) = authorities
                    && !trust.set_by_administrator
                {
                    trust.authorities = authorities;
                }
                trust.revoked.extend(revoked);
            }
            ClientTrustChange::Remove => {
                if let Some(node) = supply.0.iter().find(|node| node.requires_credentials) {
                    return Err(ClientTrustError::Protected(node.node.clone()));
                }
                trust = None;
            }
        }
        if trust == self.config.client_trust {
            return Ok(None);
        }

        let mut next = self.clone();
        if let Some(trust) = &trust {
            check(trust)?;
            next.config.parameters.require_credentials = 1;
        }
        next.config.client_trust = trust;
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }
}

fn check(trust: &ClientTrust) -> Result<(), ClientTrustError> {
    if trust.authorities.is_empty() {
        return Err(ClientTrustError::NoAuthority);
    }
    if trust.authorities.iter().any(|text| has_private_key(text)) {
        return Err(ClientTrustError::PrivateKey);
    }

    let bytes: usize = trust.authorities.iter().map(String::len).sum();
    if bytes > MAX_AUTHORITY_BYTES || trust.revoked.len() > MAX_REVOKED {
        return Err(ClientTrustError::TooLarge);
    }

    let is_serial_number = |text: &str| {
        (1..=MAX_SERIAL_DIGITS).contains(&text.len())
            && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
            && (text == "0" || !text.starts_with('0'))
    };
    match trust.revoked.iter().find(|text| !is_serial_number(text)) {
        Some(text) => Err(ClientTrustError::SerialNumber(text.clone())),
        None => Ok(()),
    }
}
