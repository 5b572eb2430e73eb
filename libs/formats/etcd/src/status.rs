//! etcd's errors. Clients recognize each by its code and its exact text.

use std::borrow::Cow;
use std::fmt;

use tonic::Code;

/// The most characters of a parser's error to return, since it may quote the request.
const ERROR_LIMIT: usize = 300;

/// The error that ends a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The gRPC code.
    pub code: Code,
    /// The text.
    pub message: Cow<'static, str>,
}

macro_rules! statuses {
    ($($name:ident = $code:ident, $text:literal;)*) => {$(
        #[doc = concat!("`", stringify!($code), "`: ", $text, ".")]
        pub const $name: Status = Status { code: Code::$code, message: Cow::Borrowed($text) };
    )*};
}

impl Status {
    statuses! {
        EMPTY_KEY = InvalidArgument, "etcdserver: key is not provided";
        KEY_NOT_FOUND = InvalidArgument, "etcdserver: key not found";
        VALUE_PROVIDED = InvalidArgument, "etcdserver: value is provided";
        LEASE_PROVIDED = InvalidArgument, "etcdserver: lease is provided";
        TOO_MANY_OPS = InvalidArgument, "etcdserver: too many operations in txn request";
        DUPLICATE_KEY = InvalidArgument, "etcdserver: duplicate key given in txn request";
        INVALID_SORT_OPTION = InvalidArgument, "etcdserver: invalid sort option";
        COMPACTED = OutOfRange, "etcdserver: mvcc: required revision has been compacted";
        FUTURE_REVISION = OutOfRange, "etcdserver: mvcc: required revision is a future revision";
        NO_SPACE = ResourceExhausted, "etcdserver: mvcc: database space exceeded";

        LEASE_NOT_FOUND = NotFound, "etcdserver: requested lease not found";
        LEASE_EXISTS = FailedPrecondition, "etcdserver: lease already exists";
        LEASE_TTL_TOO_LARGE = OutOfRange, "etcdserver: too large lease TTL";

        REQUEST_TOO_LARGE = InvalidArgument, "etcdserver: request is too large";
        TOO_MANY_REQUESTS = ResourceExhausted, "etcdserver: too many requests";

        USER_EMPTY = InvalidArgument, "etcdserver: user name is empty";
        AUTH_FAILED = InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
        AUTH_NOT_ENABLED = FailedPrecondition, "etcdserver: authentication is not enabled";
        INVALID_AUTH_TOKEN = Unauthenticated, "etcdserver: invalid auth token";
        PERMISSION_DENIED = PermissionDenied, "etcdserver: permission denied";
        ROOT_USER_MISSING = FailedPrecondition, "etcdserver: root user does not exist";
        ROOT_ROLE_MISSING = FailedPrecondition, "etcdserver: root user does not have root role";
        USER_EXISTS = FailedPrecondition, "etcdserver: user name already exists";
        USER_NOT_FOUND = FailedPrecondition, "etcdserver: user name not found";
        ROLE_EXISTS = FailedPrecondition, "etcdserver: role name already exists";
        ROLE_NOT_FOUND = FailedPrecondition, "etcdserver: role name not found";
        ROLE_EMPTY = InvalidArgument, "etcdserver: role name is empty";
        ROLE_NOT_GRANTED = FailedPrecondition, "etcdserver: role is not granted to the user";
        PERMISSION_NOT_GIVEN = InvalidArgument, "etcdserver: permission not given";
        PERMISSION_NOT_GRANTED = FailedPrecondition, "etcdserver: permission is not granted to the role";
        INVALID_AUTH_MANAGEMENT = InvalidArgument, "etcdserver: invalid auth management";
        NO_PASSWORD_USER = Unknown, "auth: authentication failed, password was given for no password user";
        PASSWORD_TOO_LONG = Unknown, "bcrypt: password length exceeds 72 bytes";

        NO_LEADER = Unavailable, "etcdserver: no leader";
        BAD_LEADER_TRANSFEREE = FailedPrecondition, "etcdserver: bad leader transferee";
        STOPPED = Unavailable, "etcdserver: server stopped";
        TIMEOUT = Unavailable, "etcdserver: request timed out";
        CORRUPT = DataLoss, "etcdserver: corrupt cluster";
        DEADLINE_EXCEEDED = DeadlineExceeded, "context deadline exceeded";

        ELECTION_NOT_LEADER = Unknown, "election: not leader";
        ELECTION_NO_LEADER = Unknown, "election: no leader";
        ELECTION_MISSING_LEADER_KEY = Unknown, "\"leader\" field must be provided";
        LOCK_SESSION_EXPIRED = Unknown, "mutex: session is expired";
    }

    /// Creates an error for which etcd has no fixed text.
    #[must_use]
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into() }
    }

    /// Returns the HTTP status that carries this error in the JSON API.
    #[must_use]
    pub const fn http_status(&self) -> u16 {
        match self.code {
            Code::Ok => 200,
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => 400,
            Code::Unauthenticated => 401,
            Code::PermissionDenied => 403,
            Code::NotFound => 404,
            Code::Cancelled => 408,
            Code::AlreadyExists | Code::Aborted => 409,
            Code::ResourceExhausted => 429,
            Code::Unknown | Code::Internal | Code::DataLoss => 500,
            Code::Unimplemented => 501,
            Code::Unavailable => 503,
            Code::DeadlineExceeded => 504,
        }
    }
}

/// Formats the error as Go's gRPC does. etcd puts this form into a watch's `cancel_reason`.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rpc error: code = {:?} desc = {}", self.code, self.message)
    }
}

impl std::error::Error for Status {}

/// Returns the error for a request that cannot be parsed.
pub(crate) fn malformed(error: impl ToString) -> Status {
    let cause: String = error.to_string().chars().take(ERROR_LIMIT).collect();
    Status::new(Code::InvalidArgument, format!("plinth: malformed request: {cause}"))
}
