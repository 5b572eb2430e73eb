//! The author of an administrative request, which follows the request from service to service.

use std::net::IpAddr;

use http::{HeaderValue, Request};
use plinth_api::HEADER_FROM;

use crate::caller::{Access, Caller, KnownUser};
use crate::request_info::RequestInfo;

/// Names the original caller of a forwarded request. It is trusted only from a service.
pub(crate) const HEADER_AUTHOR: &str = "plinth-author";

tokio::task_local! {
    static AUTHOR: Author;
}

/// The caller on whose behalf a task changes the cluster, if there is one.
#[derive(Clone, Debug, Default)]
pub struct Author(pub(crate) Option<HeaderValue>);

impl Author {
    /// Identifies the author of an admitted request.
    pub(crate) fn of<B>(
        request: &Request<B>,
        access: Access,
        info: &RequestInfo,
        address: IpAddr,
    ) -> Author {
        let headers = request.headers();
        if info.caller == Caller::Service
            && let Some(forwarded) = headers.get(HEADER_AUTHOR)
        {
            return Author(Some(forwarded.clone()));
        }
        if access != Access::Administrator || request.method().is_safe() {
            return Author(None);
        }

        match (&info.user, info.caller, headers.get(HEADER_FROM)) {
            (None, Caller::Service, Some(service)) => Author(Some(service.clone())),
            (user, caller, _) => Author::at(address, caller, user.as_ref()),
        }
    }

    /// Describes the caller at an address.
    #[must_use]
    pub fn at(address: IpAddr, caller: Caller, user: Option<&KnownUser>) -> Author {
        let name = match (user, caller) {
            (Some(user), _) => format!("user {} at {address}", user.name),
            (None, Caller::Service) => format!("holder of the cluster secret at {address}"),
            (None, Caller::Administrator) => format!("administrator at {address}"),
            (None, Caller::User | Caller::Anonymous) => format!("anonymous at {address}"),
        };
        Author(HeaderValue::try_from(name).ok())
    }

    /// Returns the author of the request that this task is handling.
    #[must_use]
    pub fn current() -> Author {
        AUTHOR.try_with(Clone::clone).unwrap_or_default()
    }

    /// Runs a future on this author's behalf. A spawned task does not inherit the author otherwise.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        AUTHOR.scope(self, work)
    }

    /// Returns a description such as `user alice at 10.0.0.7`.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        self.0.as_ref().map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned())
    }
}
