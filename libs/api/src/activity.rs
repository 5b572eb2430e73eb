//! Slow requests, and the busiest keys and users.

use plinth_types::{Key, ServiceRef};
use serde::{Deserialize, Serialize};

use crate::Endpoint;

/// A gateway whose requests are missing from a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MissingGateway {
    /// The gateway's name, or a description such as `gateways on node-2` if the name is unknown.
    pub gateway: String,
    /// The reason why the gateway did not contribute to the report.
    pub reason: String,
}

/// Selects slow requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SlowRequestsQuery {
    /// The maximum number of requests to return. The default is 50.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 500)]
    pub limit: Option<u32>,
}

/// The most recent slow requests of all gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SlowRequests {
    /// The duration from which the responding gateway counts a request as slow, in milliseconds.
    pub threshold_ms: u64,
    /// The slow requests, newest first. Each gateway records about five per second at most.
    pub requests: Vec<SlowRequest>,
    /// True if the caller may not see all keys and users. The administrator's token shows them.
    pub redacted: bool,
    /// The number of gateways whose requests are included.
    pub gateways: u32,
    /// The gateways whose requests are not included.
    pub missing: Vec<MissingGateway>,
}

/// A request that took longer than the threshold for slow requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SlowRequest {
    /// The time at which the request ended, in milliseconds since 1970 on the responding gateway's clock.
    pub unix_ms: u64,
    /// The milliseconds that have passed since the request ended.
    pub age_ms: u64,
    /// The milliseconds until the response began, or until the client gave up.
    pub duration_ms: u64,
    /// The kind of request, such as `get`, `put`, `list`, `transaction` or `etcd kv/txn`.
    pub operation: String,
    /// The user who sent the request. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The IP address and port that the request came from. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The request's first key, cut to 256 bytes. Absent if the request names none, or the caller may not read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
    /// True if `key` is the prefix or the start of a range of keys.
    pub range: bool,
    /// `ok`, `cancelled` if the client gave up, or the code of the error, such as `conflict`.
    pub outcome: String,
    /// The gateway that served the request.
    pub gateway: ServiceRef,
    /// The name of the stage that took the most time.
    pub stage: String,
    /// The stages that took at least a millisecond, longest first.
    pub stages: Vec<StageTime>,
    /// The id of the request's trace. Absent if the gateway exports no traces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    /// The URL that shows the request's trace. Absent if there is no trace, or the gateway knows no trace viewer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_url: Option<String>,
}

/// The time that a request spent in one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StageTime {
    /// The stage: `admission`, `memory`, `recovery`, `retry`, `throttled`, `conflicts`, `forward`, `read_version`, `read`,
    /// `commit` or `gateway`. Later releases may add stages.
    pub stage: String,
    /// The milliseconds spent in the stage, summed over all attempts.
    pub ms: u64,
    /// A phrase that explains the stage, such as `waiting for a recovery`.
    pub description: String,
}

/// The rate by which prefixes, keys and users are ranked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TopOrder {
    /// The sum of reads and writes.
    #[default]
    Total,
    /// Reads per second.
    Reads,
    /// Writes per second.
    Writes,
    /// Conflicts and failed conditions per second.
    Conflicts,
}

/// Selects the keys, the period and the order of a ranking.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TopQuery {
    /// Count only the keys that begin with this prefix. Percent-encode bytes that are not text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The rate to rank by. The default is `total`, the sum of reads and writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(inline)]
    pub by: Option<TopOrder>,
    /// The maximum number of rows in each list. The default is 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 500)]
    pub limit: Option<u32>,
    /// The number of recent seconds over which rates are averaged. The default is 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 5, maximum = 60)]
    pub seconds: Option<u32>,
}

/// The busiest prefixes, keys and users of all gateways, estimated from samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Top {
    /// The number of recent seconds over which rates are averaged. Gateways round it up by less than 5 s.
    pub seconds: u32,
    /// The rates of all keys that have the requested prefix and that the caller may read.
    pub total: AccessRates,
    /// The busiest prefixes that extend the requested one to the next `/`.
    pub prefixes: Vec<TopKey>,
    /// The busiest keys and ranges. Under load, those with too few samples for an estimate are left out.
    pub keys: Vec<TopKey>,
    /// The busiest users.
    pub users: Vec<TopUser>,
    /// True if the caller may not see all keys and users. The administrator's token shows them.
    pub redacted: bool,
    /// The number of gateways whose requests are included.
    pub gateways: u32,
    /// The gateways whose requests are not included.
    pub missing: Vec<MissingGateway>,
}

/// Reads, writes and conflicts per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AccessRates {
    /// Reads of a key or of a range per second.
    pub reads: f64,
    /// Attempted writes and deletions of a key or of a range per second.
    pub writes: f64,
    /// Requests per second that conflicted with another transaction, or whose condition failed.
    pub conflicts: f64,
}

/// The load on a key, a range or a prefix.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TopKey {
    /// The key or prefix, cut to 256 bytes.
    pub key: Key,
    /// True if `key` is a prefix or the start of a range of keys.
    pub range: bool,
    /// The estimated rates of access.
    pub rates: AccessRates,
}

/// The load that one user causes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TopUser {
    /// The user's name: `anonymous` without credentials, and `(administrator)` for the administrator's token.
    pub user: String,
    /// The estimated rates of access.
    pub rates: AccessRates,
}

/// `GET /v1/slow_requests`.
pub const SLOW_REQUESTS: Endpoint<SlowRequestsQuery, SlowRequests> =
    Endpoint::get("/v1/slow_requests");
/// `GET /v1/top`.
pub const TOP: Endpoint<TopQuery, Top> = Endpoint::get("/v1/top");
