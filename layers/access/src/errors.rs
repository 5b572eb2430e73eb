//! Errors that this layer and the higher ones return.

use plinth_api::follow::{FOLLOWING, IMPORT_FACT};
use plinth_api::{ErrorCode, Problem};
use plinth_client::ClientError;
use plinth_service::Failure;

/// Turns an error of the client library into the failure that callers see.
pub fn failed(error: ClientError) -> Failure {
    Failure::from(Problem::from(error))
}

/// Returns the refusal of an access to a key below `\xff`.
pub fn system_key() -> Failure {
    Failure::new(
        ErrorCode::SystemKey,
        "keys that begin with \\xff are reserved for the system; they are read-only and require the administrator's token",
    )
}

/// Why a cluster with the fence of an import serves no data.
pub const UNFINISHED_IMPORT: &str = "an import of etcd has not finished";
/// The ways to lift that fence.
pub const IMPORT_REMEDY: &str = "if `plinth import` is no longer running, run it again, or remove its keys with \
    `plinth import --abandon`";

/// Returns the refusal of a cluster that has the fence of an import.
pub fn unfinished_import() -> Failure {
    Failure::new(ErrorCode::NotReady, format!("{UNFINISHED_IMPORT}; {IMPORT_REMEDY}"))
        .with(IMPORT_FACT, "unfinished")
}

/// Returns the refusal of a cluster whose import follows a running etcd.
pub fn follows_etcd() -> Failure {
    let detail = "the cluster follows etcd; it serves only etcd's API, once `plinth follow` shows that it forwards, \
        and everything else after `plinth promote`";
    Failure::new(ErrorCode::NotReady, detail).with(IMPORT_FACT, FOLLOWING)
}
