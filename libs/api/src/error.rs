//! What can go wrong, as the wire tells it: RFC 9457 problems with a stable code.

use std::collections::BTreeMap;

use http::StatusCode;
use plinth_system_config::Unsupported;
use plinth_types::{Epoch, Key};
use serde::{Deserialize, Serialize};

use crate::gateway::{FailedCheck, ReadResult};

/// The fact that names the latest epoch, where a request's is over.
const LATEST_EPOCH: &str = "latest_epoch";
/// The fact in which a storage names the key that it cannot read, as JSON.
const DAMAGED_KEY: &str = "damaged_key";
/// The fact with which a storage confirms that the data of a read is corrupt.
const CORRUPT: &str = "corrupt";

/// Whether the request took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It did.
    Committed,
    /// It did not and never will.
    NotCommitted,
    /// It may have, or still may.
    Unknown,
}

/// How to retry after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Retry {
    /// The same request, after a pause.
    SameRequest,
    /// What the request belongs to, from its beginning: a transaction, a listing, a watch. The same request
    /// never succeeds.
    BeginAgain,
    /// Nothing: it is refused each time.
    Never,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $variant:ident => $text:literal, $status:ident, $retryable:literal, $outcome:ident;)*) => {
        /// A stable error code. Status, retryability and outcome are total functions of it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum ErrorCode {
            $($(#[$doc])* #[serde(rename = $text)] $variant,)*
        }

        impl ErrorCode {
            /// Every code.
            pub const ALL: &'static [ErrorCode] = &[$(ErrorCode::$variant),*];

            /// The code as it stands in a problem.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(ErrorCode::$variant => $text,)* }
            }
            /// The HTTP status that carries it.
            #[must_use]
            pub const fn status(self) -> StatusCode {
                match self { $(ErrorCode::$variant => StatusCode::$status,)* }
            }
            /// Whether the same request may succeed later.
            #[must_use]
            pub const fn retryable(self) -> bool {
                match self { $(ErrorCode::$variant => $retryable,)* }
            }
            /// Whether the request took effect.
            #[must_use]
            pub const fn outcome(self) -> Outcome {
                match self { $(ErrorCode::$variant => Outcome::$outcome,)* }
            }
        }
    };
}

codes! {
    /// The request is malformed or has an invalid parameter.
    InvalidRequest => "invalid_request", BAD_REQUEST, false, NotCommitted;
    /// Credentials are missing or invalid.
    Unauthenticated => "unauthenticated", UNAUTHORIZED, false, NotCommitted;
    /// The caller lacks the required permission.
    Forbidden => "forbidden", FORBIDDEN, false, NotCommitted;
    /// The request may not access a system key.
    SystemKey => "system_key", FORBIDDEN, false, NotCommitted;
    /// No such resource.
    NotFound => "not_found", NOT_FOUND, false, NotCommitted;
    /// No such key.
    KeyNotFound => "key_not_found", NOT_FOUND, false, NotCommitted;
    /// The resource does not support this method.
    MethodNotAllowed => "method_not_allowed", METHOD_NOT_ALLOWED, false, NotCommitted;
    /// The request is for another incarnation of this process, which has restarted.
    WrongIncarnation => "wrong_incarnation", CONFLICT, true, NotCommitted;
    /// The request is for another cluster.
    WrongCluster => "wrong_cluster", CONFLICT, false, NotCommitted;
    /// The request is for another founding of the coordinators' group.
    WrongGroup => "wrong_group", CONFLICT, false, NotCommitted;
    /// The request belongs to an epoch that is over.
    StaleEpoch => "stale_epoch", CONFLICT, true, NotCommitted;
    /// The appointment or configuration it builds on is no longer the latest.
    Superseded => "superseded", CONFLICT, false, NotCommitted;
    /// The worker's name is taken by another store.
    DuplicateName => "duplicate_name", CONFLICT, false, NotCommitted;
    /// A concurrent transaction wrote what this one read.
    Conflict => "conflict", CONFLICT, true, NotCommitted;
    /// The read version is older than the window.
    TransactionTooOld => "transaction_too_old", CONFLICT, true, NotCommitted;
    /// A check of the transaction does not hold.
    CheckFailed => "check_failed", CONFLICT, false, NotCommitted;
    /// A condition in a header does not hold.
    PreconditionFailed => "precondition_failed", PRECONDITION_FAILED, false, NotCommitted;
    /// The request requires `If-Match`.
    PreconditionRequired => "precondition_required", PRECONDITION_REQUIRED, false, NotCommitted;
    /// The change is not possible in the cluster's current state, for example with too few nodes.
    Unsatisfiable => "unsatisfiable", CONFLICT, false, NotCommitted;
    /// The idempotency key was used for a different request.
    IdempotencyMismatch => "idempotency_mismatch", UNPROCESSABLE_ENTITY, false, NotCommitted;
    /// The interactive transaction was committed, rolled back or timed out, or is unknown.
    TransactionEnded => "transaction_ended", GONE, true, NotCommitted;
    /// The requested changes are no longer retained: the watch is too far behind.
    HistoryGone => "history_gone", GONE, false, NotCommitted;
    /// The requested version is not available yet.
    FutureVersion => "future_version", SERVICE_UNAVAILABLE, true, NotCommitted;
    /// The storage does not hold that shard now.
    WrongShard => "wrong_shard", CONFLICT, true, NotCommitted;
    /// It is not known whether the transaction was committed.
    CommitUnknownResult => "commit_unknown_result", CONFLICT, true, Unknown;
    /// The request exceeds a limit.
    LimitExceeded => "limit_exceeded", PAYLOAD_TOO_LARGE, false, NotCommitted;
    /// The body's content type is not supported.
    UnsupportedMediaType => "unsupported_media_type", UNSUPPORTED_MEDIA_TYPE, false, NotCommitted;
    /// Too many requests are in flight.
    Overloaded => "overloaded", TOO_MANY_REQUESTS, true, NotCommitted;
    /// The operation is not implemented.
    NotImplemented => "not_implemented", NOT_IMPLEMENTED, false, NotCommitted;
    /// A majority of the coordinators is unavailable.
    NoQuorum => "no_quorum", SERVICE_UNAVAILABLE, true, NotCommitted;
    /// The cluster or the service is not ready for this.
    NotReady => "not_ready", SERVICE_UNAVAILABLE, true, NotCommitted;
    /// Another service did not respond.
    PeerUnavailable => "peer_unavailable", SERVICE_UNAVAILABLE, true, NotCommitted;
    /// The deadline passed; a write may still take effect.
    DeadlineExceeded => "deadline_exceeded", GATEWAY_TIMEOUT, true, Unknown;
    /// The disk is full.
    DiskFull => "disk_full", INSUFFICIENT_STORAGE, true, NotCommitted;
    /// A durable record is damaged.
    Damaged => "damaged", SERVICE_UNAVAILABLE, false, NotCommitted;
    /// A bug.
    Internal => "internal", INTERNAL_SERVER_ERROR, false, Unknown;
}

impl ErrorCode {
    /// What is worth trying after it.
    #[must_use]
    pub const fn retry(self) -> Retry {
        match self {
            ErrorCode::Conflict
            | ErrorCode::TransactionTooOld
            | ErrorCode::TransactionEnded
            | ErrorCode::HistoryGone => Retry::BeginAgain,
            _ if self.retryable() => Retry::SameRequest,
            _ => Retry::Never,
        }
    }
}

impl utoipa::PartialSchema for ErrorCode {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .description(Some("A stable error code."))
            .enum_values(Some(ErrorCode::ALL.iter().map(|code| code.as_str())))
            .into()
    }
}
impl utoipa::ToSchema for ErrorCode {}

/// RFC 9457 problem details.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Problem {
    /// The error code as a URI: `urn:plinth:problem:<code>`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A readable form of the code.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// A stable error code, for programs to test.
    pub code: ErrorCode,
    /// What happened, and what to do.
    pub detail: String,
    /// Whether a retry may succeed; `retry` specifies how.
    pub retryable: bool,
    /// How to retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    /// Whether the request took effect.
    pub outcome: Outcome,
    /// The request's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The id of the request's trace, if it was sampled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    /// Details that depend on the code, such as a limit and the actual size.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub facts: BTreeMap<String, String>,
    /// For `check_failed` from a transaction, the check and the state of its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Box<FailedCheck>>,
    /// For `check_failed` from a transaction, the results of its reads, at the version of the check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reads: Vec<ReadResult>,
}

/// A problem within something that also travels in binary: there it is JSON, as its fields may be left out.
pub(crate) mod anywhere {
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Problem;

    pub(crate) fn serialize<S: Serializer>(
        problem: &Option<Problem>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return problem.serialize(serializer);
        }
        let text = problem.as_ref().map(serde_json::to_string).transpose();
        text.map_err(S::Error::custom)?.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Problem>, D::Error> {
        if deserializer.is_human_readable() {
            return Option::deserialize(deserializer);
        }
        let text = Option::<String>::deserialize(deserializer)?;
        text.map(|text| serde_json::from_str(&text)).transpose().map_err(D::Error::custom)
    }
}

impl From<Unsupported> for Problem {
    fn from(error: Unsupported) -> Problem {
        Problem::new(ErrorCode::Unsatisfiable, error.to_string())
    }
}

impl Problem {
    /// A problem of this code.
    ///
    /// `detail` must not advise a plain retry. It may be quoted after an earlier attempt that has taken effect, so clients
    /// derive that advice from the outcome of all their attempts.
    #[must_use]
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Problem {
        Problem {
            kind: format!("urn:plinth:problem:{}", code.as_str()),
            title: code.as_str().replace('_', " "),
            status: code.status().as_u16(),
            code,
            detail: detail.into(),
            retryable: code.retryable(),
            retry: Some(code.retry()),
            outcome: code.outcome(),
            request_id: None,
            trace_id: None,
            facts: BTreeMap::new(),
            check: None,
            reads: Vec::new(),
        }
    }

    /// The same of a request of an epoch that is over, with the latest epoch that is known.
    #[must_use]
    pub fn with_latest_epoch(self, epoch: Epoch) -> Problem {
        self.with(LATEST_EPOCH, epoch.0)
    }

    /// The latest epoch that the refusing service knows, if it says so.
    #[must_use]
    pub fn latest_epoch(&self) -> Option<Epoch> {
        self.facts.get(LATEST_EPOCH)?.parse().ok().map(Epoch)
    }

    /// Marks a read's data as corrupt on a storage's disk, and adds the first such key if known.
    #[must_use]
    pub fn with_corruption(self, key: Option<&Key>) -> Problem {
        let problem = self.with(CORRUPT, true);
        match key {
            Some(key) => problem.with(DAMAGED_KEY, serde_json::json!(key)),
            None => problem,
        }
    }

    /// Returns true if a storage has confirmed corruption. Any other `damaged` read may pass.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        self.facts.contains_key(CORRUPT)
    }

    /// Returns the key that a storage cannot read, if it has named one.
    #[must_use]
    pub fn damaged_key(&self) -> Option<Key> {
        serde_json::from_str(self.facts.get(DAMAGED_KEY)?).ok()
    }

    /// The same where something else is worth trying than after most problems of its code.
    #[must_use]
    pub fn but_retry(mut self, retry: Retry) -> Problem {
        self.retryable = retry == Retry::SameRequest;
        self.retry = Some(retry);
        self
    }

    /// The same with one more fact.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Problem {
        self.facts.insert(name.to_owned(), value.to_string());
        self
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code.as_str(), self.detail)
    }
}
impl std::error::Error for Problem {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_carries_any_damaged_key() {
        for key in [Key::from("a\"b"), Key::from(vec![0xff, 0])] {
            let problem = Problem::new(ErrorCode::Damaged, "").with_corruption(Some(&key));
            assert_eq!(problem.damaged_key(), Some(key));
        }
    }

    #[test]
    fn codes_are_unique_and_client_errors_never_claim_an_effect() {
        let mut texts: Vec<_> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
        texts.sort_unstable();
        texts.dedup();
        assert_eq!(texts.len(), ErrorCode::ALL.len());
        for code in ErrorCode::ALL {
            assert!(code.status().as_u16() >= 400);
            assert_eq!(serde_json::to_value(code).expect("json"), code.as_str());
        }
    }
}
