//! The certificates that etcd's clients must have, at every gateway.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The authorities of etcd clients' certificates, and the revoked certificates.
///
/// While a configuration has this, a client needs a certificate or a token, and `require_credentials` is 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClientTrust {
    /// The trusted authorities, each one certificate in PEM. If there are none, only tokens are accepted.
    pub authorities: Vec<String>,
    /// The serial numbers of revoked certificates, in lower-case hexadecimal without leading zeros.
    #[serde(default)]
    pub revoked: BTreeSet<String>,
    /// True if an administrator has set the authorities, so that every gateway ignores its `--etcd-client-ca`. Otherwise they
    /// are from that flag, of the gateway that last started or found its file changed.
    #[serde(default)]
    pub set_by_administrator: bool,
}
