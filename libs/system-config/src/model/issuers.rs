//! Issuers outside the cluster, whose signed tokens (JWT) authenticate users.

use std::collections::BTreeMap;

use plinth_types::UserName;
use serde::{Deserialize, Serialize};

/// An issuer as the configuration has it, under what its tokens say in `iss`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    /// Its public keys: PEM, or a JWK as text. Several while one is being replaced.
    #[serde(default)]
    pub keys: Vec<String>,
    /// What a token must say in `aud`. A token for another service is none for this cluster.
    pub audience: String,
    /// Which claim has the user's name.
    #[serde(default = "subject")]
    pub claim: String,
    /// Where gateways fetch its keys, in addition to `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks: Option<JwksSource>,
    /// Maps values of the claim to users. One `*` in a value matches any text. An unmapped value is itself the user's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subjects: BTreeMap<String, UserName>,
}

/// The location of an issuer's JWK set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JwksSource {
    /// An HTTPS URL, or an HTTP URL on loopback.
    pub url: String,
    /// The authorities to trust for the URL, in PEM; by default the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

impl Issuer {
    /// Creates an issuer with fixed keys, whose tokens name their user in `sub`.
    #[must_use]
    pub fn new(keys: Vec<String>, audience: &str) -> Issuer {
        let audience = audience.to_owned();
        Issuer { keys, audience, claim: subject(), jwks: None, subjects: BTreeMap::new() }
    }
}

fn subject() -> String {
    "sub".to_owned()
}
