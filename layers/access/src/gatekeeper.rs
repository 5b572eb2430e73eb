//! Turns the credentials of a request into a [`Principal`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use plinth_api::ErrorCode;
use plinth_client::{Database, Topology};
use plinth_runtime::Runtime;
use plinth_service::{Caller, Context, Failure, KnownUser, Proof, Secrets};
use plinth_system_config::{ANONYMOUS, backup, user_of_etcd_name};
use plinth_types::{ConfigVersion, UserName};
use tokio::time::timeout;

use super::authenticate::{Users, unknown};
use super::known_config::KnownConfig;
use super::openness::{Closure, Openness};
use super::owner::Owner;
use super::passwords::Passwords;
use super::principal::{Fence, Principal, Role};
use super::quota::Quotas;
use super::role_check::RoleCheck;
use super::sessions;
use super::signed_tokens::{DownloadJwks, SignedTokens};
use super::tenant::Tenants;

const NO_SECRET: &str = "authentication would protect nothing, because the cluster has no secret and any caller can pass for \
    one of its services; restart the nodes with --secret-file and --admin-token-file";

const NO_ADMINISTRATOR: &str = "the token is not valid; this node has no administrator's token, so restart the nodes with \
    --secret-file and --admin-token-file to administer the cluster";

/// For this long, the check of a token at its request's arrival still counts.
pub const RECENT_CHECK: Duration = Duration::from_millis(10);

/// A longer password is refused at once, so that waiting logins hold little memory. bcrypt reads only 72 bytes.
const MAX_PASSWORD_BYTES: usize = 1_024;

/// The result of a login with a password.
pub enum Login {
    /// The password is right, and this is the token of the session.
    Session(String),
    /// The user can never have a password.
    NoPasswordUser,
    /// The name or the password is wrong, or the cluster does not check users.
    Refused,
}

/// The meaning of a request's token in etcd's API.
pub enum TokenIdentity {
    /// The token identifies the caller.
    Proven(Caller, Option<KnownUser>),
    /// The request counts as one without a token. This is the token's user, if it has one.
    Unchecked(Option<KnownUser>),
}

/// The identity that a request has proved.
pub struct Credentials {
    /// The kind of caller, as the service's shell has found it.
    pub caller: Caller,
    /// The user whom the token identifies, if any.
    pub user: Option<KnownUser>,
    /// The [`Owner`] for whom another gateway forwards the request. Trusted only from a service.
    pub on_behalf_of: Option<String>,
}

/// Authenticates callers and tracks their use of quotas.
pub struct Gatekeeper {
    runtime: Runtime,
    pub(super) database: Database,
    config: KnownConfig,
    users: Arc<Users>,
    quotas: Arc<Quotas>,
    passwords: Passwords,
    /// These sign the tokens of sessions.
    secrets: Secrets,
    openness: Openness,
    role_check: RoleCheck,
    tenants: Tenants,
}

impl Gatekeeper {
    /// Starts accepting users' tokens and measuring their storage.
    pub fn start(
        context: &Context,
        database: Database,
        download_jwks: DownloadJwks,
        openness: Openness,
    ) -> Gatekeeper {
        if openness.expects_users {
            warn_while_open(context, &database);
        }

        let known = KnownConfig::new(database.layouts());
        let signed = SignedTokens::start(context.scope(), known.clone(), download_jwks);
        let users = Arc::new(Users::new(signed.clone(), openness));
        let runtime = context.runtime().clone();
        context.on_refused_token({
            let known = known.clone();
            move |token| {
                let (known, keys) = (known.clone(), signed.refresh_for(token, runtime.unix_ms()));
                let refreshed = async move {
                    known.until_fresh().await;
                    if let Some(keys) = keys {
                        keys.await;
                    }
                };
                Some(refreshed.boxed())
            }
        });
        let quotas = Quotas::start(context, database.clone(), known.clone());
        context.know_users({
            let (users, known, database) = (Arc::clone(&users), known.clone(), database.clone());
            let has_no_secrets = context.secrets().is_empty();
            move |token, arrived| {
                let user = || users.find(&known, token, arrived, database.unix_ms());
                if !has_no_secrets {
                    return user();
                }

                // Without secrets, a token that is no user's passes for the administrator's. That must end once the
                // gateway refuses callers without a token.
                match known.topology() {
                    Some(now) if !openness.serves_anonymous(&now.live.recorded.config) => {
                        user()?.ok_or_else(no_administrator).map(Some)
                    }
                    _ => Ok(None),
                }
            }
        });
        Gatekeeper {
            runtime: context.runtime().clone(),
            database,
            tenants: Tenants::new(context.runtime().clone(), known.clone()),
            config: known,
            users,
            quotas,
            passwords: Passwords::new(context.runtime().clone()),
            secrets: context.secrets().clone(),
            openness,
            role_check: RoleCheck::default(),
        }
    }

    /// Returns the check that holds requests back until the cluster's role is confirmed.
    pub const fn role_check(&self) -> &RoleCheck {
        &self.role_check
    }

    /// Returns the facts that decide whether anonymous callers are served.
    pub const fn openness(&self) -> &Openness {
        &self.openness
    }

    /// Returns the configuration by which access is decided.
    pub fn known_config(&self) -> KnownConfig {
        self.config.clone()
    }

    /// Returns the users' storage quotas.
    pub const fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// Returns the keys of the identity providers.
    pub fn signed_tokens(&self) -> &SignedTokens {
        &self.users.signed
    }

    /// Returns the bounded hasher of passwords.
    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Returns the parties that share this gateway.
    pub const fn tenants(&self) -> &Tenants {
        &self.tenants
    }

    /// Gives a principal that has just been authenticated its tenant.
    pub fn assign_tenant(&self, principal: Principal, client: Option<SocketAddr>) -> Principal {
        let tenant = match principal.role() {
            Role::User(known) => self.tenants.of(Some(known), client),
            Role::Open | Role::Service | Role::Administrator => self.tenants.of(None, client),
        };
        principal.with_tenant(tenant)
    }

    /// Checks that users and other credentials would protect anything, and returns the reason if not.
    pub const fn check_can_protect(&self) -> Result<(), &'static str> {
        if self.openness.has_secret { Ok(()) } else { Err(NO_SECRET) }
    }

    /// As [`Gatekeeper::check_can_protect`], for a route of the HTTP API.
    pub fn require_secret(&self) -> Result<(), Failure> {
        self.check_can_protect().map_err(|why| Failure::new(ErrorCode::Unsatisfiable, why))
    }

    /// Checks the password of the user whom etcd's clients call `name`.
    ///
    /// # Errors
    /// `overloaded` if too many logins of the address are waiting, `not_ready` while the users are unknown.
    pub async fn log_in(
        &self,
        from: IpAddr,
        name: &str,
        password: String,
    ) -> Result<Login, Failure> {
        let topology = self.config.topology().ok_or_else(unknown)?;
        let (config, now) = (&topology.live.recorded.config, self.database.unix_ms());
        let cluster = config.cluster_id;

        // While users are not checked, anyone may have added one. Its password must not pass `require_credentials`.
        let name = user_of_etcd_name(name).filter(|_| config.checks_users());
        let Some(name) = name.filter(|_| password.len() <= MAX_PASSWORD_BYTES) else {
            return Ok(Login::Refused);
        };
        let user = self.users.find_name(&topology, &name, now).map(|known| known.user);
        drop(topology);

        // If the password changes meanwhile, the session begins with the old credential, and is never accepted.
        match user.as_deref().map(|user| (user, user.password.as_ref())) {
            Some((user, None)) if user.no_password => Ok(Login::NoPasswordUser),
            Some((user, Some(hash))) => {
                Ok(match self.passwords.check(from, &name, hash, password).await? {
                    true => Login::Session(sessions::issue(&self.secrets, cluster, &name, user)),
                    false => Login::Refused,
                })
            }
            Some((_, None)) | None => {
                self.passwords.refuse(from, &name, password).await?;
                Ok(Login::Refused)
            }
        }
    }

    /// Returns the user of a session's token. While users are not checked, the request counts as one without a token, as in
    /// etcd. `earlier` is the user that an earlier step of the same call has found.
    ///
    /// # Errors
    /// `unauthenticated` if the token is forged or its session has ended, `not_ready` while the users are unknown.
    pub async fn find_session(
        &self,
        token: &[u8],
        earlier: Option<&KnownUser>,
        within: Duration,
    ) -> Result<TokenIdentity, Failure> {
        let topology = self.topology(within).await?;
        let config = &topology.live.recorded.config;

        // Verify even a token that is then ignored, because having one exempts a request from the refusal of web pages.
        let (name, credential) =
            sessions::verify(&self.secrets, config.cluster_id, token).ok_or_else(session_ended)?;

        let now = self.database.unix_ms();
        let user = match (earlier, name.parse::<UserName>()) {
            (Some(earlier), _) if matches!(earlier.proof, Proof::Session) => {
                self.users.continue_session(&topology, earlier, now)
            }
            (_, Ok(name)) => self.users.find_session(&topology, &name, credential, now),
            (_, Err(_)) => None,
        };

        if !config.checks_users() {
            return Ok(TokenIdentity::Unchecked(user));
        }
        Ok(TokenIdentity::Proven(Caller::User, Some(user.ok_or_else(session_ended)?)))
    }

    /// Returns the principal for a request, waiting up to `within` to learn the users if necessary.
    ///
    /// # Errors
    /// `unauthenticated` if a token is required, `not_ready` while the users are unknown.
    pub async fn authenticate(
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
            (None, Caller::User | Caller::Anonymous, _) => {
                self.config.until_fresh().await;
                match self.config.topology() {
                    Some(topology) => self.anonymous(&topology)?,
                    None if self.runtime.fault("gateway.open_while_starting") => Role::Open,
                    None => self.anonymous(&*self.topology(within).await?)?,
                }
            }
        };
        self.principal(role, within).await
    }

    /// As [`Gatekeeper::authenticate`], for a request that has waited since its token was checked. The token or its grants may
    /// have been revoked meanwhile.
    pub async fn authenticate_after_wait(
        &self,
        credentials: &Credentials,
        within: Duration,
    ) -> Result<Principal, Failure> {
        let Some(user) = &credentials.user else {
            return self.authenticate(credentials, within).await;
        };

        self.config.until_fresh().await;
        let current = self.refresh(&Principal::new(Role::User(user.clone()), None))?;
        self.principal(current.role().clone(), within).await
    }

    /// Returns a principal without grants, for a caller who is known but is no user.
    pub async fn without_grants(&self, within: Duration) -> Result<Principal, Failure> {
        let name: UserName = ANONYMOUS.parse().map_err(|_| unknown())?;
        self.principal(Role::User(KnownUser::unproven(name)), within).await
    }

    /// Returns the principal for the common name of a verified client certificate. While the cluster does not check
    /// users, any name may use all keys.
    ///
    /// # Errors
    /// `forbidden` if no current user has this name, `not_ready` while the users are unknown.
    pub async fn authenticate_certificate(
        &self,
        name: &str,
        within: Duration,
    ) -> Result<Principal, Failure> {
        let role = self.certified(&*self.topology(within).await?, name)?;
        Ok(self.principal(role, within).await?.with_certificate(name))
    }

    fn certified(&self, topology: &Topology, name: &str) -> Result<Role, Failure> {
        if !topology.live.recorded.config.checks_users() {
            return fence(topology).map(|_| Role::Open);
        }
        let now = self.database.unix_ms();
        let user = user_of_etcd_name(name).and_then(|it| self.users.find_name(topology, &it, now));
        user.map(Role::User).ok_or_else(|| {
            let detail = format!("the certificate's common name {name:?} is not a current user; add one with `plinth users add`");
            Failure::new(ErrorCode::Forbidden, detail)
        })
    }

    async fn principal(&self, role: Role, within: Duration) -> Result<Principal, Failure> {
        let topology = match self.config.topology() {
            None if !matches!(role, Role::Open) => self.topology(within).await.ok(),
            topology => topology,
        };

        // Any token passes for the administrator's while a gateway without secrets does not know the configuration yet.
        if matches!(role, Role::Administrator)
            && self.secrets.is_empty()
            && let Some(topology) = &topology
            && !self.openness.serves_anonymous(&topology.live.recorded.config)
        {
            return Err(no_administrator());
        }

        let fence = match &topology {
            Some(topology) => fence(topology)?,
            None if matches!(role, Role::Open) => Fence::None,
            None => Fence::Unknown,
        };
        let quota = match (&role, &topology) {
            (Role::User(known), Some(topology)) if known.user.storage_bytes.is_some() => {
                self.quotas.of(&topology.live.recorded.config, &known.name)
            }
            _ => None,
        };
        if topology.is_some_and(|it| self.role_check.is_pending(&it)) {
            let detail = "a standby has been promoted, and this cluster is about to step down";
            let check = Box::pin(timeout(within, self.role_check.until_finished()));
            check.await.map_err(|_| Failure::new(ErrorCode::NotReady, detail))?;
        }

        Ok(Principal::new(role, quota).behind(fence))
    }

    /// Waits until the users are recent enough for [`Gatekeeper::refresh`]. Only a gateway that has been paused waits.
    pub async fn until_fresh(&self) {
        self.config.until_fresh().await;
    }

    /// Returns the principal with its current grants, for a watch or request that outlives changes to users.
    pub fn refresh(&self, principal: &Principal) -> Result<Principal, Failure> {
        if matches!(principal.role(), Role::Administrator | Role::Service) {
            return Ok(principal.clone());
        }
        let topology = self.config.topology().ok_or_else(unknown)?;
        let checks_users = topology.live.recorded.config.checks_users();
        let now = self.database.unix_ms();

        let certificate = principal.certificate_name();
        let without_token = || match certificate {
            Some(name) => self.certified(&topology, name),
            None => self.anonymous(&topology),
        };
        let Some(known) = principal.identified_user() else {
            return Ok(Principal::new(without_token()?, None));
        };

        let user = match &known.proof {
            Proof::Token(hash) => self.users.find_hash(&topology, hash, now).ok_or_else(|| {
                Failure::new(ErrorCode::Unauthenticated, "the token has expired or been revoked")
            }),
            Proof::SignedToken(token) => self.users.find_signed(&topology, token.clone(), now),
            Proof::Session if checks_users => {
                self.users.continue_session(&topology, known, now).ok_or_else(session_ended)
            }
            // Another gateway has forwarded this user's request.
            Proof::Name if certificate.is_none() && known.name.as_str() != ANONYMOUS => {
                self.users.find_name(&topology, &known.name, now).ok_or_else(unknown)
            }
            Proof::Session | Proof::Name => return Ok(Principal::new(without_token()?, None)),
        };

        let role = match user {
            Ok(user) => Role::User(user),
            // The caller keeps what it would be allowed without a token.
            Err(failure) if !checks_users => without_token().map_err(|_| failure)?,
            Err(failure) => return Err(failure),
        };
        Ok(Principal::new(role, None))
    }

    /// Returns true if a caller was admitted without a user, because none was needed, and the cluster is no longer open to it.
    pub fn needs_login(&self, admitted: &Principal) -> bool {
        if !matches!(admitted.role(), Role::Open) || admitted.identified_user().is_some() {
            return false;
        }
        match self.refresh(admitted) {
            Ok(now) => matches!(now.role(), Role::User(known) if known.name.as_str() == ANONYMOUS),
            Err(Failure(problem)) => !problem.is_transient(),
        }
    }

    fn anonymous(&self, topology: &Topology) -> Result<Role, Failure> {
        // A cluster that is being restored has no users yet, but is not open.
        fence(topology)?;

        let config = &topology.live.recorded.config;
        if !config.checks_users() {
            return match self.openness.closure(config) {
                Some(closure) => Err(closure.refusal()),
                None => Ok(Role::Open),
            };
        }
        self.users.by_name(topology, ANONYMOUS).map(Role::User).ok_or_else(|| {
            let detail = if config.users.is_empty() {
                "authentication is on, and there are no users: send the administrator's token as `Authorization: Bearer …`, \
                 add a user with `plinth users add`, or open the cluster to everyone with `plinth users disable`"
            } else {
                "this cluster has users: send a token as `Authorization: Bearer …`, or open it to everyone with `plinth users disable`"
            };
            Failure::new(ErrorCode::Unauthenticated, detail)
        })
    }

    /// Returns the topology, which lists the users. A gateway that has just started waits up to `within` for it.
    pub async fn topology(&self, within: Duration) -> Result<Arc<Topology>, Failure> {
        self.config.until_fresh().await;
        if let Some(topology) = self.config.topology() {
            return Ok(topology);
        }
        // Boxed to keep the future of every request small.
        Box::pin(timeout(within, self.config.until_version(ConfigVersion::default())))
            .await
            .map_err(|_| unknown())
    }

    /// Waits until this gateway has the configuration with this number, or a later one.
    pub async fn until_version(
        &self,
        version: ConfigVersion,
        within: Duration,
    ) -> Result<(), Failure> {
        timeout(within, self.config.until_version(version)).await.map(drop).map_err(|_| unknown())
    }
}

fn no_administrator() -> Failure {
    Failure::new(ErrorCode::Unauthenticated, NO_ADMINISTRATOR)
}

fn session_ended() -> Failure {
    Failure::new(ErrorCode::Unauthenticated, "the session has ended; log in again")
}

/// Logs a warning each time that the cluster turns out to be open, because nodes without `--users-file` may then serve everyone.
fn warn_while_open(context: &Context, database: &Database) {
    let mut layouts = database.layouts();
    drop(context.scope().spawn("expecting users", async move {
        while layouts.wait_for(|now| now.as_deref().is_some_and(is_open)).await.is_ok() {
            tracing::warn!(target: crate::LOG_TARGET, "{}", Closure::UsersFile.explanation());
            if layouts.wait_for(|now| now.as_deref().is_some_and(|it| !is_open(it))).await.is_err()
            {
                return;
            }
        }
    }));
}

/// A cluster that is being restored has no users yet, but is not open.
fn is_open(topology: &Topology) -> bool {
    topology.live.recorded.config.is_open()
        && !topology.fence().is_some_and(backup::Fence::lacks_users)
}

/// Returns the keys that the cluster's fence makes unavailable, and fails while its users are unknown.
fn fence(topology: &Topology) -> Result<Fence, Failure> {
    let Some(fence) = topology.fence() else { return Ok(Fence::None) };
    match fence {
        backup::Fence::Standby { .. } if fence.lacks_users() => {
            Err(plinth_api::standby::unloaded().into())
        }
        // The database of a standby refuses everything but stale reads.
        backup::Fence::Standby { .. } => Ok(Fence::None),
        backup::Fence::Restore(_) if fence.lacks_users() => {
            let detail = "the cluster is being restored from a backup; see `plinth backup status`";
            Err(Failure::new(ErrorCode::NotReady, detail))
        }
        backup::Fence::Import(_) if topology.backups().following().is_some() => {
            Ok(Fence::Following)
        }
        backup::Fence::Import(_) if fence.is_whole() => Ok(Fence::Importing),
        backup::Fence::Restore(_) | backup::Fence::Import(_) => {
            Ok(Fence::Restoring(Box::new(fence.keys())))
        }
    }
}
