//! Translates Plinth's errors into etcd's.

use http::StatusCode;
use plinth_access::activity::RequestError;
use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::follow::IMPORT_FACT;
use plinth_data::ClientError;
use plinth_data::admission::Refusal;
use plinth_data::errors::BodyError;
use plinth_data::locks::follow::WaitError;
use plinth_etcd::{Code, Status};
use plinth_service::Failure;

/// The error of a call of etcd's API.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    status: Status,
    /// The original error. Most of etcd's texts are fixed, so its detail travels beside the status.
    cause: Option<Failure>,
}

impl Error {
    /// Reports a failure with another status than its code would give.
    pub(crate) fn caused(status: Status, cause: Failure) -> Error {
        Error { status, cause: Some(cause) }
    }

    /// Turns "no leader" into a timeout, for a gateway that reaches the cluster. A request also counts as not served if
    /// conflicts, queues or throttling have used up its time. The fence of an import is named, because it can last.
    pub(crate) fn with_leader(self) -> Error {
        let status = match &self.cause {
            Some(Failure(problem)) if self.status == Status::NO_LEADER => {
                if problem.facts.contains_key(IMPORT_FACT) {
                    Status::new(Code::Unavailable, format!("plinth: {}", problem.detail))
                } else {
                    Status::TIMEOUT
                }
            }
            _ => return self,
        };
        Error { status, ..self }
    }

    pub(crate) fn status(&self) -> &Status {
        &self.status
    }

    pub(crate) fn cause(&self) -> Option<&Failure> {
        self.cause.as_ref()
    }

    pub(crate) fn has_cause(&self, code: ErrorCode) -> bool {
        self.cause().is_some_and(|cause| cause.0.code == code)
    }

    /// Returns true if the cluster has refused the call because it is a standby.
    pub(crate) fn is_from_standby(&self) -> bool {
        self.cause().is_some_and(|cause| cause.0.is_from_standby())
    }

    /// Returns 401 or 403 if the error refuses the caller, rather than its request.
    pub(crate) fn refusal(&self) -> Option<StatusCode> {
        if self.status.code == Code::PermissionDenied || self.has_cause(ErrorCode::Forbidden) {
            return Some(StatusCode::FORBIDDEN);
        }
        let is_unproven = self.status.code == Code::Unauthenticated
            || [Status::USER_EMPTY, Status::AUTH_FAILED, Status::NO_PASSWORD_USER]
                .contains(&self.status);
        is_unproven.then_some(StatusCode::UNAUTHORIZED)
    }

    /// Returns true if a response does not fit in memory.
    pub(crate) fn is_response_too_large(&self) -> bool {
        self.cause().is_some_and(is_response_too_large)
    }

    /// Reports an unknown outcome if a write has committed. Clients take any other error to mean that nothing was written.
    pub(crate) fn after_commit(self, has_committed: bool) -> Error {
        if !has_committed {
            return self;
        }
        let why = self.cause().map_or(&*self.status.message, |cause| &cause.0.detail);
        let detail =
            format!("the transaction was committed, but its results could not be read: {why}");
        Failure::new(ErrorCode::CommitUnknownResult, detail).into()
    }
}

/// Returns the error that sends a client elsewhere. Go's client resumes its watches after any `Unavailable` except
/// "no leader", which it passes to the application.
pub(super) fn cut_off() -> Error {
    let message = "plinth: this gateway cannot reach the data that the call needs; retry, or use another gateway";
    Status::new(Code::Unavailable, message).into()
}

fn is_response_too_large(Failure(problem): &Failure) -> bool {
    problem.code == ErrorCode::LimitExceeded
        && problem.facts.get("field").is_some_and(|it| it == "response")
}

impl RequestError for Error {
    fn outcome(&self) -> Option<&'static str> {
        let code = match (&self.cause, self.status.code) {
            (Some(cause), _) => cause.0.code,
            // Only the client's own deadline has this code.
            (None, Code::DeadlineExceeded) => return None,
            (None, _) if self.status == Status::TIMEOUT => ErrorCode::DeadlineExceeded,
            (None, _) if self.status == Status::COMPACTED => ErrorCode::HistoryGone,
            (None, Code::NotFound) => ErrorCode::NotFound,
            (None, Code::PermissionDenied) => ErrorCode::Forbidden,
            (None, Code::ResourceExhausted) => ErrorCode::LimitExceeded,
            (None, Code::Unavailable) => ErrorCode::NotReady,
            (None, _) => ErrorCode::InvalidRequest,
        };
        Some(code.as_str())
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        failed(error).into()
    }
}

impl From<BodyError> for Error {
    fn from(error: BodyError) -> Error {
        Failure::from(error).into()
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        match refusal {
            Refusal::Stopping => Status::STOPPED.into(),
            Refusal::Limit(failure) => failure.into(),
        }
    }
}

impl From<WaitError> for Error {
    fn from(error: WaitError) -> Error {
        match error {
            WaitError::CutOff => cut_off(),
            WaitError::Failed(failure) => failure.into(),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error { status, cause: None }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        let with_detail = |code| Status::new(code, format!("plinth: {}", failure.0.detail));
        let status = match failure.0.code {
            ErrorCode::InvalidRequest | ErrorCode::UnsupportedMediaType => {
                with_detail(Code::InvalidArgument)
            }
            ErrorCode::Unauthenticated => Status::INVALID_AUTH_TOKEN,
            ErrorCode::Forbidden | ErrorCode::SystemKey => Status::PERMISSION_DENIED,
            ErrorCode::KeyNotFound => Status::KEY_NOT_FOUND,
            ErrorCode::NotFound => with_detail(Code::NotFound),
            ErrorCode::HistoryGone => Status::COMPACTED,
            ErrorCode::FutureVersion => Status::FUTURE_REVISION,
            ErrorCode::LimitExceeded if failure.0.facts.contains_key("quota") => Status::NO_SPACE,
            ErrorCode::LimitExceeded if is_response_too_large(&failure) => {
                with_detail(Code::ResourceExhausted)
            }
            ErrorCode::LimitExceeded => Status::REQUEST_TOO_LARGE,
            ErrorCode::DiskFull => Status::NO_SPACE,
            ErrorCode::Overloaded => Status::TOO_MANY_REQUESTS,
            ErrorCode::Damaged if failure.0.facts.contains_key("key") => {
                with_detail(Code::DataLoss)
            }
            ErrorCode::Damaged => Status::CORRUPT,
            ErrorCode::NotImplemented | ErrorCode::MethodNotAllowed => {
                with_detail(Code::Unimplemented)
            }
            ErrorCode::CheckFailed
            | ErrorCode::PreconditionFailed
            | ErrorCode::PreconditionRequired
            | ErrorCode::Unsatisfiable
            | ErrorCode::IdempotencyMismatch => with_detail(Code::FailedPrecondition),
            // Clients take a timeout to mean that the write may have happened. It is also the only safe way to report
            // a transaction that used up its time in retries: etcd has no conflicts.
            ErrorCode::CommitUnknownResult
            | ErrorCode::DeadlineExceeded
            | ErrorCode::Conflict
            | ErrorCode::TransactionTooOld
            | ErrorCode::TransactionEnded => Status::TIMEOUT,
            ErrorCode::NotReady if failure.0.is_from_standby() || failure.0.is_read_only() => {
                with_detail(Code::Unavailable)
            }
            // Nothing was committed, and another gateway may succeed.
            ErrorCode::NotReady
            | ErrorCode::NoQuorum
            | ErrorCode::PeerUnavailable
            | ErrorCode::StaleEpoch
            | ErrorCode::Superseded
            | ErrorCode::WrongShard
            | ErrorCode::WrongIncarnation => Status::NO_LEADER,
            ErrorCode::WrongCluster
            | ErrorCode::WrongGroup
            | ErrorCode::DuplicateName
            | ErrorCode::Internal => with_detail(Code::Internal),
        };
        Error { status, cause: Some(failure) }
    }
}
