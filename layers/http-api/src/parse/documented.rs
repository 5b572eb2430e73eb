//! The query parameters of each route, as the OpenAPI document describes them.
#![expect(dead_code, reason = "only the document is generated from these types")]

use plinth_api::leases::{LeaseId, Ttl};
use serde::Deserialize;

/// The required freshness of the read.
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
    /// The required freshness of the read.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Reads the data as it was at this version, which must be within the cluster's history.
    #[serde(default)]
    #[param(nullable)]
    at: Option<String>,
    /// With `counter`, returns a counter as a decimal number.
    #[serde(default, rename = "as")]
    #[param(nullable)]
    form: Option<String>,
    /// For a watch, the maximum time to wait, such as `500ms`; at most `30s`.
    #[serde(default)]
    #[param(nullable)]
    wait: Option<String>,
    /// For a watch, the value that the client last saw, as text.
    #[serde(default)]
    #[param(nullable)]
    value: Option<String>,
    /// For a watch, the value that the client last saw, in base64.
    #[serde(default)]
    #[param(nullable)]
    value_b64: Option<String>,
    /// For a watch, true if the client last saw the key absent.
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
    /// The key expires after this time, such as `30s`, unless it is overwritten first.
    #[serde(default)]
    #[param(nullable)]
    ttl: Option<Ttl>,
    /// The key expires with this lease, unless it is overwritten first.
    #[serde(default)]
    #[param(nullable)]
    lease: Option<LeaseId>,
    /// The key keeps its lease and its deadline. The request fails if the key does not exist.
    #[serde(default)]
    keep_lease: bool,
}

/// Asks for the effect of a write.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReturningQuery {
    /// Report the previous value, the new counter or the number of deleted keys in `result`. This needs the read grant.
    #[serde(default)]
    returning: bool,
}

/// Selects the keys to read.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// One key, in base64. The response is that of `/v1/keys/{key}`.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// The required freshness of a read of one key. Range reads are strict, except on a standby.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Reads the data as it was at this version, which must be within the cluster's history.
    #[serde(default)]
    #[param(nullable)]
    at: Option<String>,
    /// The prefix of the keys, percent-encoded. `from` and `to` may narrow it. A watch takes up to 16 prefixes.
    #[serde(default)]
    #[param(nullable)]
    prefix: Option<String>,
    /// The start of the range, inclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The end of the range, exclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// The maximum number of keys in a page: 1 to 10,000, by default 1,000.
    #[serde(default)]
    #[param(minimum = 1, maximum = 10_000)]
    #[param(nullable)]
    limit: Option<u32>,
    /// Return the keys in descending order.
    #[serde(default)]
    reverse: bool,
    /// The `cursor` of the previous page. Continues at the same version; the range and direction must be the same.
    #[serde(default)]
    #[param(nullable)]
    cursor: Option<String>,
    /// List only the keys that have a lease, with their TTLs instead of their values. Leases have no history, so `at` is
    /// not allowed and a cursor is valid for 5 s.
    #[serde(default)]
    leases: bool,
    /// List the keys with the lengths of their values instead of the values.
    #[serde(default)]
    keys_only: bool,
    /// Return only the number of keys in the whole range. Takes no `limit`, `reverse` or `cursor`.
    #[serde(default)]
    count: bool,
    /// Wait for the next changes to the range, or stream all changes with `Accept: text/event-stream`. With the value
    /// `ranges`, a very large deletion is a change with `to`. Otherwise it ends the watch with `history_gone`.
    #[serde(default)]
    #[param(nullable)]
    watch: Option<String>,
    /// For a watch, return the changes after this version; by default, future changes.
    #[serde(default)]
    #[param(nullable)]
    after: Option<String>,
    /// For a watch, the maximum time to wait, such as `500ms`; at most `30s`.
    #[serde(default)]
    #[param(nullable)]
    wait: Option<String>,
    /// For a watch, include the previous values. The watch ends with `history_gone` if the history lacks one.
    #[serde(default)]
    previous: bool,
    /// For an event stream, begin with the present keys as events `keys`, followed by the event `synced`. A stream that
    /// resumes after a version repeats them only if the history lacks its changes.
    #[serde(default)]
    initial: bool,
}

/// Selects the keys to read.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListInQuery {
    /// One key, in base64. The response is that of `/v1/transactions/{id}/keys/{key}`.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// The prefix of the keys, percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    prefix: Option<String>,
    /// The start of the range, inclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The end of the range, exclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// The maximum number of keys in a page: 1 to 10,000, by default 1,000.
    #[serde(default)]
    #[param(minimum = 1, maximum = 10_000)]
    #[param(nullable)]
    limit: Option<u32>,
    /// Return the keys in descending order.
    #[serde(default)]
    reverse: bool,
    /// The `cursor` of the previous page in this transaction. The range and direction must be the same.
    #[serde(default)]
    #[param(nullable)]
    cursor: Option<String>,
}

/// Which keys to remove.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeleteQuery {
    /// Delete all keys with this prefix, which is percent-encoded and must not be empty.
    #[serde(default)]
    #[param(nullable)]
    prefix: Option<String>,
    /// One key, in base64.
    #[serde(default)]
    #[param(nullable)]
    key_b64: Option<String>,
    /// The start of the range, inclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    from: Option<String>,
    /// The end of the range, exclusive and percent-encoded.
    #[serde(default)]
    #[param(nullable)]
    to: Option<String>,
    /// Return the number of keys that would be deleted, without deleting them.
    #[serde(default)]
    dry_run: bool,
}
