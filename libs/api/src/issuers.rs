//! Issuers of signed tokens, as the administrator sees and changes them.

use std::collections::BTreeMap;

use plinth_system_config::{Issuer, IssuerError};
use plinth_types::{ConfigVersion, Epoch};
use serde::{Deserialize, Serialize};

use crate::config::PatchState;
use crate::{Endpoint, ErrorCode, Problem};

/// A change to an issuer, as forwarded by gateways and coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeIssuer {
    /// The `iss` claim of the issuer's tokens.
    pub name: String,
    /// The new settings, or null to remove the issuer.
    pub issuer: Option<Issuer>,
}

impl ChangeIssuer {
    /// What it does, for people.
    #[must_use]
    pub fn describe(&self) -> String {
        let name = &self.name;
        match &self.issuer {
            Some(_) => format!("tokens from {name} are accepted"),
            None => format!("tokens from {name} are no longer accepted"),
        }
    }
}

/// The result of a change to an issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct IssuerChanged {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration.
    pub config_version: ConfigVersion,
    /// The epoch that the change was made in.
    pub epoch: Epoch,
}

crate::config::outcome!(IssuerChanged);

/// The identity providers whose tokens the cluster accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Issuers {
    /// The issuers, by their `iss` claim.
    pub issuers: BTreeMap<String, Issuer>,
    /// The keys of each issuer at the gateway that responds.
    #[serde(default)]
    pub keys: BTreeMap<String, KeyReport>,
}

/// Lists the keys of an issuer, both configured and fetched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct KeyReport {
    /// The keys that verify tokens, by `kid` or position.
    pub used: Vec<String>,
    /// The keys that cannot be used, each with the reason.
    pub refused: Vec<String>,
    /// The error of the last fetch from the JWKS URL, if it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fetch_error: Option<String>,
}

/// Why an issuer can't be changed so, as a problem.
#[must_use]
pub fn refused(error: &IssuerError) -> Problem {
    let (code, field) = match error {
        IssuerError::Unknown(_) => (ErrorCode::NotFound, "name"),
        IssuerError::Incomplete => (ErrorCode::InvalidRequest, "issuer"),
        IssuerError::PrivateKey => (ErrorCode::InvalidRequest, "keys"),
        IssuerError::Url => (ErrorCode::InvalidRequest, "jwks"),
        IssuerError::Subject(_) => (ErrorCode::InvalidRequest, "subjects"),
        IssuerError::Limit { .. } => (ErrorCode::LimitExceeded, "issuer"),
    };
    Problem::new(code, error.to_string()).with("field", field)
}

/// `PUT /v1/issuers`.
pub const CHANGE_ISSUER: Endpoint<ChangeIssuer, IssuerChanged> = Endpoint::put("/v1/issuers");
