//! The errors of invalid requests, and of a transaction's body.

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_client::{ClientError, TransactionError};
use plinth_service::Failure;

/// Returns the refusal of a request whose `field` is wrong.
pub fn invalid(field: &str, detail: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, detail).with("field", field)
}

/// The error of a transaction's body. Client errors are kept apart because some of them cause a retry.
pub enum BodyError {
    /// The cluster has refused or failed a step, which may cause a retry.
    Client(ClientError),
    /// The request fails, and is not retried.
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
