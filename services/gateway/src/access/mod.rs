//! Decides who a caller is and what that caller may do.
//!
//! [`Gatekeeper`] is the only source of a [`Principal`]. Until the gateway has learnt the cluster's users, it issues
//! one only to the administrator and to services.

mod authenticate;
mod owner;
mod principal;
mod quota;
mod rate;
pub(crate) mod signed_tokens;
mod viewer;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{Database, Topology};
use plinth_runtime::Runtime;
use plinth_service::{Caller, Context, Failure, KnownUser};
use plinth_system_config::ANONYMOUS;
use tokio::time::{sleep, timeout};

pub(crate) use authenticate::new_token;
pub use authenticate::token_hash;
use authenticate::{Users, unknown};
pub(crate) use owner::Owner;
pub(crate) use principal::Principal;
use principal::{Fence, Role};
use quota::Usage;
use rate::RateLimiter;
use signed_tokens::SignedTokens;
pub(crate) use viewer::{CallerName, Viewer};

use crate::config::Config;

/// Why a gateway with [`Config::expects_users`] refuses anonymous callers, and the remedies.
const USERS_MISSING: &str = "this node runs with --users-file, but its cluster has no users, so it refuses anonymous callers: \
    add the file's users with `plinth users apply`, or restart the node without the flag to serve everyone";

/// The identity that a request has proved.
pub(crate) struct Credentials {
    pub(crate) caller: Caller,
    pub(crate) user: Option<KnownUser>,
    /// The [`Owner`] for whom another gateway forwards the request. Trusted only from a service.
    pub(crate) on_behalf_of: Option<String>,
}

/// Authenticates callers and tracks their use of rate limits and quotas.
pub(crate) struct Gatekeeper {
    runtime: Runtime,
    database: Database,
    users: Arc<Users>,
    usage: Arc<Usage>,
    rates: RateLimiter,
    /// True if callers need credentials even while the cluster has no users.
    requires_credentials: bool,
    /// See [`Config::expects_users`].
    expects_users: bool,
}

impl Gatekeeper {
    /// Starts accepting users' tokens and measuring their storage.
    pub(crate) fn start(
        context: &Context,
        database: Database,
        config: &Config,
        requires_credentials: bool,
    ) -> Gatekeeper {
        if config.expects_users {
            warn_while_open(context, &database);
        }

        let signed = SignedTokens::start(context.scope(), database.layouts(), config.download_jwks);
        let users = Arc::new(Users::new(signed.clone()));
        let runtime = context.runtime().clone();
        context.on_refused_token(move |token| signed.refresh_for(token, runtime.unix_ms()));
        let usage = Usage::start(context.scope(), database.clone());
        context.know_users({
            let (users, database) = (Arc::clone(&users), database.clone());
            move |token| users.find(&database, token)
        });
        Gatekeeper {
            runtime: context.runtime().clone(),
            database,
            users,
            usage,
            rates: RateLimiter::default(),
            requires_credentials,
            expects_users: config.expects_users,
        }
    }

    pub(crate) fn signed_tokens(&self) -> &SignedTokens {
        &self.users.signed
    }

    /// Returns the principal for a request, waiting up to `within` to learn the users if necessary.
    ///
    /// # Errors
    /// `unauthenticated` if a token is required, `not_ready` while the users are unknown.
    pub(crate) async fn authenticate(
        &self,
        credentials: &Credentials,
        within: Duration,
    ) -> Result<Principal, Failure> {
        let Credentials { caller, user, on_behalf_of } = credentials;
        let role = match (user, caller, on_behalf_of) {
            (Some(user), ..) => Role::User(user.clone()),
            (None, Caller::Administrator, _) => Role::Administrator,
            (None, Caller::Service, None) => Role::Service,
            (None, Caller::Service, Some(name)) if name == Owner::ADMINISTRATOR.name => {
                Role::Administrator
            }
            (None, Caller::Service, Some(name)) => {
                let topology = self.topology(within).await?;
                Role::User(self.users.by_name(&topology, name).ok_or_else(unknown)?)
            }
            (None, Caller::User | Caller::Anonymous, _) => match self.database.topology() {
                Some(topology) => self.anonymous(&topology)?,
                None if self.runtime.fault("gateway.open_while_starting") => Role::Open,
                None => self.anonymous(&*self.topology(within).await?)?,
            },
        };
        self.principal(role, within).await
    }

    /// Returns the principal for the common name of a verified client certificate. While the cluster has
    /// no users, any name may use all keys.
    ///
    /// # Errors
    /// `forbidden` if no current user has this name, `not_ready` while the users are unknown.
    pub(crate) async fn authenticate_certificate(
        &self,
        name: &str,
        within: Duration,
    ) -> Result<Principal, Failure> {
        let role = self.certified(&*self.topology(within).await?, name)?;
        Ok(self.principal(role, within).await?.with_certificate(name))
    }

    fn certified(&self, topology: &Topology, name: &str) -> Result<Role, Failure> {
        if topology.live.recorded.config.users.is_empty() {
            return fence(topology).map(|_| Role::Open);
        }
        let user = self.users.find_name(topology, name, self.database.unix_ms());
        user.map(Role::User).ok_or_else(|| {
            let detail = format!("the certificate's common name {name:?} is not a current user; add one with `plinth users add`");
            Failure::new(ErrorCode::Forbidden, detail)
        })
    }

    async fn principal(&self, role: Role, within: Duration) -> Result<Principal, Failure> {
        let fence = match self.database.topology() {
            Some(topology) => fence(&topology)?,
            None if matches!(role, Role::Open) => Fence::None,
            None => self.topology(within).await.map_or(Ok(Fence::Unknown), |it| fence(&it))?,
        };
        let exhausted =
            if let Role::User(user) = &role { self.usage.exhausted(user) } else { None };
        Ok(Principal::new(role, exhausted).behind(fence))
    }

    /// Counts a request against the principal's rate limit.
    pub(crate) async fn throttle(&self, principal: &Principal) -> Result<(), Failure> {
        if let Role::User(known) = principal.role()
            && let Some(per_second) = known.user.requests_per_second
            && let Err(penalty) = self.rates.count(&known.name, per_second)
        {
            Box::pin(sleep(penalty)).await;
            let detail = format!(
                "{} is limited to {per_second} requests per second at this gateway",
                known.name
            );
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        }
        Ok(())
    }

    /// Returns the principal with its current grants, for a watch that outlives changes to users.
    pub(crate) fn refresh(&self, principal: &Principal) -> Result<Principal, Failure> {
        if let Some(name) = principal.certificate_name() {
            let topology = self.database.topology().ok_or_else(unknown)?;
            return Ok(
                Principal::new(self.certified(&topology, name)?, None).with_certificate(name)
            );
        }
        let token = match principal.role() {
            Role::Administrator | Role::Service => return Ok(principal.clone()),
            Role::Open => None,
            Role::User(KnownUser { signed_token: Some(token), .. }) => {
                let user = self.users.find_signed(&self.database, token.clone())?;
                return Ok(Principal::new(Role::User(user), None));
            }
            Role::User(known) => known.user.tokens.first(),
        };
        let topology = self.database.topology().ok_or_else(unknown)?;
        let role = match token {
            None => self.anonymous(&topology)?,
            Some(token) => {
                let user = self.users.find_hash(&topology, token, self.database.unix_ms());
                Role::User(user.ok_or_else(|| {
                    Failure::new(
                        ErrorCode::Unauthenticated,
                        "the token has expired or been revoked",
                    )
                })?)
            }
        };
        Ok(Principal::new(role, None))
    }

    fn anonymous(&self, topology: &Topology) -> Result<Role, Failure> {
        // A cluster that is being restored has no users yet, but is not open.
        fence(topology)?;

        let config = &topology.live.recorded.config;
        if config.users.is_empty() {
            let cause = match (self.requires_credentials, config.is_open()) {
                (true, _) => "this gateway runs with --etcd-client-ca",
                (false, false) => {
                    "this cluster has require_credentials=1, as after any gateway has run with --etcd-client-ca"
                }
                (false, true) if self.expects_users => {
                    return Err(Failure::new(ErrorCode::Unauthenticated, USERS_MISSING.to_owned()));
                }
                (false, true) => return Ok(Role::Open),
            };
            let detail = format!(
                "{cause}, so it refuses anonymous callers: send the administrator's token as `Authorization: Bearer …`, or add \
                 a user with `plinth users add`"
            );
            return Err(Failure::new(ErrorCode::Unauthenticated, detail));
        }
        self.users.by_name(topology, ANONYMOUS).map(Role::User).ok_or_else(|| {
            Failure::new(
                ErrorCode::Unauthenticated,
                "this cluster has users: send a token as `Authorization: Bearer …`",
            )
        })
    }

    /// Returns the topology, which lists the users. A gateway that has just started waits up to `within` for it.
    pub(crate) async fn topology(&self, within: Duration) -> Result<Arc<Topology>, Failure> {
        if let Some(topology) = self.database.topology() {
            return Ok(topology);
        }
        let mut layouts = self.database.layouts();
        // Boxed to keep the future of every request small.
        let known = Box::pin(timeout(within, layouts.wait_for(Option::is_some))).await;
        let known = known.ok().and_then(|known| known.ok()?.clone());
        known.ok_or_else(unknown)
    }
}

/// Logs a warning each time that the cluster turns out to be open, because nodes without `--users-file` then serve everyone.
fn warn_while_open(context: &Context, database: &Database) {
    let mut layouts = database.layouts();
    drop(context.scope().spawn("expecting users", async move {
        while layouts.wait_for(|now| now.as_deref().is_some_and(is_open)).await.is_ok() {
            tracing::warn!("{USERS_MISSING}");
            if layouts.wait_for(|now| now.as_deref().is_some_and(|it| !is_open(it))).await.is_err()
            {
                return;
            }
        }
    }));
}

/// A cluster that is being restored has no users yet, but is not open.
fn is_open(topology: &Topology) -> bool {
    topology.live.recorded.config.is_open() && topology.backups().whole_restore().is_none()
}

/// Returns the keys that a restore makes unavailable, and fails while the whole cluster is being restored.
fn fence(topology: &Topology) -> Result<Fence, Failure> {
    if topology.backups().whole_restore().is_some() {
        let detail = "the cluster is being restored from a backup; see `plinth backup status`";
        return Err(Failure::new(ErrorCode::NotReady, detail));
    }
    if topology.backups().import().is_some() {
        return Ok(Fence::Importing);
    }
    let restore = topology.backups().restore.as_ref();
    Ok(restore.map_or(Fence::None, |it| Fence::Restoring(Box::new(it.range()))))
}
