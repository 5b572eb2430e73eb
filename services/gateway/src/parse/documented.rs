//! The query parameters of each route, as the OpenAPI document describes them.
#![expect(dead_code, reason = "only the document is generated from these types")]

use plinth_api::leases::{LeaseId, Ttl};
use serde::Deserialize;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Consistency {
    /// No commit acknowledged before the request is missed.
    #[default]
    Strict,
    /// Commits of the last second may be missed.
    Snapshot,
    /// Whatever some storage has that was committed: served even while nothing can be committed.
    Stale,
}

/// Names a key that a path can't, and says how it is read.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct GetQuery {
    /// The key in base64.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// How fresh the read must be.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Watches: how long to wait, such as `30s` or `500ms`; at most `30s`.
    #[serde(default)]
    #[param(nullable)]
    wait: Option<String>,
    /// Watches: the value that the caller has seen, as text.
    #[serde(default)]
    #[param(nullable)]
    value: Option<String>,
    /// Watches: the same in base64.
    #[serde(default)]
    #[param(nullable)]
    value_b64: Option<String>,
    /// Watches: the key had no value.
    #[serde(default)]
    absent: bool,
}

/// Names a key that a path can't.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct KeyQuery {
    /// The key in base64.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
}

/// Names a key that a path can't, and how long it stays.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// The key in base64.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// The key goes after this time, such as `30s`, unless it is written again before.
    #[serde(default)]
    #[param(nullable)]
    ttl: Option<Ttl>,
    /// The key goes with this lease, unless it is written again before.
    #[serde(default)]
    #[param(nullable)]
    lease: Option<LeaseId>,
}

/// Which keys.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// One key, in base64: answered as `/v1/keys/{key}` answers.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// How fresh that one must be. Ranges are always strict.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// What the keys begin with, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    prefix: Option<String>,
    /// The first key, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The first key after the range, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// Keys of a page: 1 to 10,000, 1,000 by default.
    #[serde(default)]
    #[param(minimum = 1, maximum = 10_000)]
    #[param(nullable)]
    limit: Option<u32>,
    /// From the end.
    #[serde(default)]
    reverse: bool,
    /// Goes on where a page ended, at the same version, in the same range and direction.
    #[serde(default)]
    #[param(nullable)]
    cursor: Option<String>,
    /// Watches the range: waits for its next changes, or tells all that follow with `Accept: text/event-stream`.
    #[serde(default)]
    #[param(nullable)]
    watch: Option<String>,
    /// Watches: tell the changes after this version, by default those from now on.
    #[serde(default)]
    #[param(nullable)]
    after: Option<String>,
    /// Watches: how long to wait, such as `30s` or `500ms`; at most `30s`.
    #[serde(default)]
    #[param(nullable)]
    wait: Option<String>,
    /// Watches: tell the values before, too.
    #[serde(default)]
    previous: bool,
}

/// Which keys.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListInQuery {
    /// One key, in base64: answered as `/v1/transactions/{id}/keys/{key}` answers.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// What the keys begin with, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    prefix: Option<String>,
    /// The first key, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The first key after the range, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// Keys of a page: 1 to 10,000, 1,000 by default.
    #[serde(default)]
    #[param(minimum = 1, maximum = 10_000)]
    #[param(nullable)]
    limit: Option<u32>,
    /// From the end.
    #[serde(default)]
    reverse: bool,
    /// Goes on where a page of this transaction ended, in the same range and direction.
    #[serde(default)]
    #[param(nullable)]
    cursor: Option<String>,
}

/// Which keys to remove.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeleteQuery {
    /// One key, in base64.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// The first key of a range, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The first key after the range, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// Delete nothing, and say how many keys would be deleted.
    #[serde(default)]
    dry_run: bool,
}
