//! Issuers outside the cluster, whose signed tokens (JWT) authenticate users.

use std::collections::BTreeMap;

use plinth_types::UserName;
use serde::{Deserialize, Serialize};

/// The settings of an identity provider whose tokens (JWT) are accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    /// The issuer's public keys, each in PEM or as the text of a JWK. There are several during a rotation.
    #[serde(default)]
    pub keys: Vec<String>,
    /// The value that a token must have in its `aud` claim.
    pub audience: String,
    /// The claim that contains the user's name.
    #[serde(default = "subject")]
    pub claim: String,
    /// Where gateways fetch the issuer's keys, in addition to `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks: Option<JwksSource>,
    /// Maps values of the claim to users. One `*` in a value matches any text. Other values are refused. Without
    /// any mapping, the value is the name of a user, who must not be an administrator or have the role `root`.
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
