//! Errors that the core and both front ends return.

use plinth_api::{ErrorCode, Problem};
use plinth_client::{ClientError, TransactionError};
use plinth_service::Failure;

pub(crate) fn failed(error: ClientError) -> Failure {
    Failure::from(Problem::from(error))
}

pub(crate) fn invalid(field: &str, detail: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, detail).with("field", field)
}

pub(crate) fn system_key() -> Failure {
    Failure::new(
        ErrorCode::SystemKey,
        "keys that begin with \\xff are reserved for the system; they are read-only and require the administrator's token",
    )
}

/// Why a cluster with the fence of an import serves no data.
pub(crate) const UNFINISHED_IMPORT: &str = "an import of etcd has not finished";
/// The ways to lift that fence.
pub(crate) const IMPORT_REMEDY: &str = "if `plinth import` is no longer running, run it again, or remove its keys with \
    `plinth import --abandon`";

pub(crate) fn unfinished_import() -> Failure {
    Failure::new(ErrorCode::NotReady, format!("{UNFINISHED_IMPORT}; {IMPORT_REMEDY}"))
}

/// The error of a transaction's body. Client errors are kept apart because some of them cause a retry.
pub(crate) enum BodyError {
    Client(ClientError),
    Failure(Failure),
}

impl From<ClientError> for BodyError {
    fn from(error: ClientError) -> BodyError {
        BodyError::Client(error)
    }
}

impl From<Failure> for BodyError {
    fn from(failure: Failure) -> BodyError {
        BodyError::Failure(failure)
    }
}

impl From<BodyError> for Failure {
    fn from(stop: BodyError) -> Failure {
        match stop {
            BodyError::Client(error) => failed(error),
            BodyError::Failure(failure) => failure,
        }
    }
}

impl TransactionError for BodyError {
    fn client_error(&self) -> Option<&ClientError> {
        match self {
            BodyError::Client(error) => Some(error),
            BodyError::Failure(_) => None,
        }
    }
}
