//! The authorities and the revoked certificates of etcd's clients, as the administrator sees and changes them.

use std::collections::BTreeSet;

use plinth_system_config::{ClientTrust, ClientTrustChange, ClientTrustError};
use plinth_types::{ConfigVersion, Epoch};
use serde::{Deserialize, Serialize};

use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Problem};

/// The certificates that etcd's clients need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClientTrustReport {
    /// Null if the configuration requires no certificates.
    pub client_trust: Option<ClientTrust>,
}

/// New authorities, a new list of revoked certificates, or both. A part that is left out stays as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetClientTrust {
    /// The certificates of all trusted authorities, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<Vec<String>>,
    /// The serial numbers of all revoked certificates, in lower-case hexadecimal without leading zeros.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<BTreeSet<String>>,
}

/// A change, as gateways and coordinators forward it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeClientTrust {
    /// The change.
    pub change: ClientTrustChange,
}

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClientTrustChanged {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration.
    pub config_version: ConfigVersion,
    /// The epoch that the change was made in.
    pub epoch: Epoch,
}

crate::config::outcome!(ClientTrustChanged);

/// Returns a refused change as a problem.
#[must_use]
pub fn refused(error: &ClientTrustError) -> Problem {
    let (code, field) = match error {
        ClientTrustError::NoAuthority | ClientTrustError::PrivateKey => {
            (ErrorCode::InvalidRequest, "authorities")
        }
        ClientTrustError::SerialNumber(_) => (ErrorCode::InvalidRequest, "revoked"),
        ClientTrustError::TooLarge => (ErrorCode::LimitExceeded, "client_trust"),
        ClientTrustError::Protected(_) => (ErrorCode::Unsatisfiable, "client_trust"),
    };
    Problem::new(code, error.to_string()).with("field", field)
}

/// `PUT /v1/client_trust` of coordinators and the director.
pub const CHANGE_CLIENT_TRUST: Endpoint<ChangeClientTrust, ClientTrustChanged> =
    Endpoint::put("/v1/client_trust");
