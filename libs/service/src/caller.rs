//! Authentication and authorization of callers.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::{HeaderMap, header};
use plinth_api::users::redaction::Redact;
use plinth_api::{ErrorCode, HEADER_FROM, HEADER_SECRET};
use plinth_system_config::{Rights, TokenHash, User};
use plinth_types::UserName;
use tokio::time::Instant;

use crate::{Failure, Secrets};

/// The sender of a request, as far as it proved itself. An extractor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A service of the cluster.
    Service,
    /// The administrator, or a user with the same rights.
    Administrator,
    /// A user with a token of its own.
    User,
    /// Nobody in particular.
    Anonymous,
}

impl Caller {
    /// Returns the part of the cluster's state that this caller may see. Only administrators and services see users, and
    /// only services the hashes of their passwords.
    #[must_use]
    pub fn view<T: Redact>(self, mut state: T) -> T {
        match self {
            Caller::Service => {}
            Caller::Administrator => state.hide_passwords(),
            Caller::User | Caller::Anonymous => state.redact(),
        }
        state
    }
}

/// A user that a service knows by its token.
#[derive(Clone, Debug)]
pub struct KnownUser {
    /// Its name.
    pub name: UserName,
    /// The user's entry in the configuration, with the default limits that bind it filled in. Never store or list it.
    pub user: Arc<User>,
    /// The user's grants, merged with those of its roles.
    pub rights: Arc<Rights>,
    /// How the user was authenticated, so that a long request can check that again.
    pub proof: Proof,
}

impl KnownUser {
    /// Describes a caller who claims a name to the audit log, which must show the name even if no such user exists.
    #[must_use]
    pub fn unproven(name: UserName) -> KnownUser {
        KnownUser { name, user: Arc::default(), rights: Arc::default(), proof: Proof::Name }
    }
}

/// The means by which a user was authenticated.
#[derive(Clone, Debug)]
pub enum Proof {
    /// Its name, from a certificate or a forwarding service, or `anonymous`.
    Name,
    /// The token with this hash.
    Token(TokenHash),
    /// A JWT.
    SignedToken(BearerToken),
    /// A session that it began with its password.
    Session,
}

/// A token, hidden from `Debug` output.
#[derive(Clone)]
pub struct BearerToken(pub Arc<[u8]>);

impl std::fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BearerToken(..)")
    }
}

/// Given a refused token, returns a future after which the token is worth checking again.
pub(crate) type RefreshKeys = Box<dyn Fn(&[u8]) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// Finds the user of a token: none where nobody has it. A service without any secret takes such a token for the
/// administrator's, unless this fails. The second argument is the time at which the request arrived.
pub(crate) type FindUser =
    Box<dyn Fn(&[u8], Instant) -> Result<Option<KnownUser>, Failure> + Send + Sync>;

/// Who may read the cluster's state: status, configuration, layout, recoveries, nodes, processes.
/// The administrator and services always may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StateReads {
    /// Any caller that reaches the service, if it listens on loopback alone.
    #[default]
    Loopback,
    /// Any caller that reaches the service: for a port that is published to one machine only.
    Anyone,
    /// Nobody else.
    Administrator,
}

impl StateReads {
    /// Whether callers without a proof may read at a service that listens there.
    pub(crate) const fn open(self, listens_at: IpAddr) -> bool {
        match self {
            StateReads::Loopback => listens_at.is_loopback(),
            StateReads::Anyone => true,
            StateReads::Administrator => false,
        }
    }
}

/// Whether a service shows the cluster's state to any caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateIsOpen(pub(crate) bool);

/// Who may call a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Anyone,
    User,
    /// Any caller that may read the cluster's state, see [`StateReads`].
    Observer,
    Administrator,
    Service,
}

impl Access {
    /// The name that stands in the OpenAPI document, as `x-plinth-caller`.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Access::Anyone => "anyone",
            Access::User => "user",
            Access::Observer => "observer",
            Access::Administrator => "administrator",
            Access::Service => "service",
        }
    }

    /// What a caller is told who may not call.
    pub(crate) const fn refusal(self) -> &'static str {
        match self {
            Access::Service => "only services of the cluster may do this",
            Access::Observer => {
                "reading the cluster's state requires authentication: send the administrator's token as `Authorization: Bearer …`, or start the service with --state-reads=anyone"
            }
            _ => {
                "only the administrator may do this: send the administrator's token as `Authorization: Bearer …`"
            }
        }
    }

    /// Whether this caller may call. A service may call everything: what it passes on, it has
    /// checked. Users' routes are open to anonymous callers.
    pub(crate) const fn admit(self, caller: Caller, state: StateIsOpen) -> Result<(), ErrorCode> {
        match (self, caller) {
            (Access::Anyone | Access::User, _)
            | (Access::Observer | Access::Administrator | Access::Service, Caller::Service)
            | (Access::Observer | Access::Administrator, Caller::Administrator) => Ok(()),
            (Access::Observer, Caller::User | Caller::Anonymous) if state.0 => Ok(()),
            (Access::Observer | Access::Administrator | Access::Service, Caller::Anonymous) => {
                Err(ErrorCode::Unauthenticated)
            }
            (Access::Observer | Access::Administrator, Caller::User)
            | (Access::Service, Caller::Administrator | Caller::User) => Err(ErrorCode::Forbidden),
        }
    }
}

/// The caller's role, and its user if it has one.
pub(crate) type Identity = (Caller, Option<KnownUser>);

/// Tells who calls. A wrong proof is refused, never taken for no proof.
pub(crate) fn identify(
    headers: &HeaderMap,
    arrived: Instant,
    secrets: &Secrets,
    find: Option<&FindUser>,
) -> Result<Identity, Failure> {
    let known = |caller| Ok((caller, None));
    if let Some(offered) = headers.get(HEADER_SECRET) {
        return match &secrets.cluster {
            Some(secret) if !secret.matches(offered.as_bytes()) => Err(Failure::new(
                ErrorCode::Unauthenticated,
                "the cluster secret is wrong; check the caller's secret file",
            )),
            Some(_) | None => known(Caller::Service),
        };
    }
    if let Some(offered) = headers.get(header::AUTHORIZATION) {
        return identify_token(bearer(offered.as_bytes()), arrived, secrets, find);
    }
    if secrets.cluster.is_none() && headers.contains_key(HEADER_FROM) {
        return known(Caller::Service);
    }
    known(Caller::Anonymous)
}

/// Identifies the sender of an `Authorization` header. `token` is absent if the header is malformed.
pub(crate) fn identify_token(
    token: Option<&[u8]>,
    arrived: Instant,
    secrets: &Secrets,
    find: Option<&FindUser>,
) -> Result<Identity, Failure> {
    match (token, secrets) {
        (Some(token), Secrets { administrator: Some(secret), .. }) if secret.matches(token) => {
            Ok((Caller::Administrator, None))
        }
        _ => match find.zip(token).map(|(find, token)| find(token, arrived)).transpose()?.flatten()
        {
            Some(user) if user.user.administers() => Ok((Caller::Administrator, Some(user))),
            Some(user) => Ok((Caller::User, Some(user))),
            None if token.is_some() && secrets.is_empty() => Ok((Caller::Administrator, None)),
            None => Err(Failure::new(
                ErrorCode::Unauthenticated,
                "the token is not valid; send a user's or the administrator's token as `Authorization: Bearer …`",
            )),
        },
    }
}

pub(crate) fn bearer(value: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_caller_against_every_kind_of_route() {
        use Access::{Administrator, Anyone, Observer, Service, User};
        let callers = [Caller::Service, Caller::Administrator, Caller::User, Caller::Anonymous];
        let table: [(Access, bool, [u16; 4]); 9] = [
            (Anyone, true, [200, 200, 200, 200]),
            (Anyone, false, [200, 200, 200, 200]),
            (User, true, [200, 200, 200, 200]),
            (User, false, [200, 200, 200, 200]),
            (Observer, true, [200, 200, 200, 200]),
            (Observer, false, [200, 200, 403, 401]),
            (Administrator, true, [200, 200, 403, 401]),
            (Administrator, false, [200, 200, 403, 401]),
            (Service, true, [200, 403, 403, 401]),
        ];
        for (access, open, row) in table {
            let answers = callers.map(|caller| match access.admit(caller, StateIsOpen(open)) {
                Ok(()) => 200,
                Err(code) => code.status().as_u16(),
            });
            assert_eq!(answers, row, "{access:?}, state open: {open}");
        }
    }

    #[test]
    fn the_state_is_open_on_loopback_and_where_it_is_said() {
        let [loopback, other] = ["127.0.0.1", "0.0.0.0"].map(|text| text.parse().unwrap());
        assert!(StateReads::default().open(loopback) && !StateReads::default().open(other));
        assert!(StateReads::Anyone.open(loopback) && StateReads::Anyone.open(other));
        assert!(!StateReads::Administrator.open(loopback));
    }
}
