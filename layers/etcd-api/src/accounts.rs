//! The calls of the Auth service that change users, roles or the switch. Each is one change of the configuration.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_api::ErrorCode;
use plinth_api::users::{CHANGE_ACCOUNTS, ChangeAccounts};
use plinth_etcd::{
    AuthChangeResponse, AuthEmptyRequest, AuthNameRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, Code,
    RoleAccess, Status,
};
use plinth_service::Failure;
use plinth_status::coordinators::CHANGE;
use plinth_system_config::{
    Account, AccountChange, PasswordHash, RangeAccess, RangeGrant, Recorded, UserError,
    user_of_etcd_name,
};
use plinth_types::{ConfigVersion, Key, UserName};

use super::auth::caller;
use super::call::Call;
use super::error::Error;

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES: usize = 72;

type Changed = Result<AuthChangeResponse, Error>;

pub(super) async fn enable(call: &Call, _: AuthEmptyRequest) -> Changed {
    require_secret(call)?;
    Manager::of(call).await?.apply(AccountChange::Enable { needs_root: true }).await
}

pub(super) async fn disable(call: &Call, _: AuthEmptyRequest) -> Changed {
    Manager::of(call).await?.apply(AccountChange::Disable).await
}

pub(super) async fn user_add(call: &Call, request: AuthUserAddRequest) -> Changed {
    require_secret(call)?;
    let manager = Manager::of(call).await?;
    let AuthUserAddRequest { name, password, options, hashed_password } = request;
    if name.is_empty() {
        return Err(Status::USER_EMPTY.into());
    }
    let too_long =
        "plinth: a user's name has at most 255 bytes, and most punctuation counts three times";
    let user = user_of_etcd_name(&name).ok_or(Status::new(Code::InvalidArgument, too_long))?;

    let no_password = options.is_some_and(|it| it.no_password);
    let password = match (no_password, password.is_empty() && !hashed_password.is_empty()) {
        (true, _) => None,
        (false, true) => Some(parse_hash(&hashed_password)?),
        (false, false) => Some(manager.hash(password, None).await?),
    };
    let account = Account { password, no_password, ..Account::default() };
    manager.apply(AccountChange::AddUser { user, account }).await
}

pub(super) async fn user_delete(call: &Call, request: AuthNameRequest) -> Changed {
    let manager = Manager::of(call).await?;
    manager.apply(AccountChange::RemoveUser { user: existing(&request.name)? }).await
}

/// As in etcd, a request without a password or a hash leaves the user unable to log in.
pub(super) async fn user_change_password(
    call: &Call,
    request: AuthUserChangePasswordRequest,
) -> Changed {
    let manager = Manager::of(call).await?;
    let AuthUserChangePasswordRequest { name, password, hashed_password } = request;
    let user = existing(&name)?;

    let password = match (password.is_empty(), hashed_password.is_empty()) {
        (true, true) => None,
        (true, false) => Some(parse_hash(&hashed_password)?),
        (false, _) => {
            // Provisioning tools set the same password on every run. Keeping its hash keeps the user's open calls.
            let topology = call.topology().await?;
            let known = topology.live.recorded.config.users.get(&user);
            let current = known.and_then(|known| known.password.clone());
            Some(manager.hash(password, current).await?)
        }
    };
    manager.apply(AccountChange::SetPassword { user, password }).await
}

pub(super) async fn user_grant_role(call: &Call, request: AuthUserGrantRoleRequest) -> Changed {
    let manager = Manager::of(call).await?;
    let user = existing(&request.user)?;
    manager.apply(AccountChange::GrantRole { user, role: request.role }).await
}

pub(super) async fn user_revoke_role(call: &Call, request: AuthUserRevokeRoleRequest) -> Changed {
    let manager = Manager::of(call).await?;
    let user = existing(&request.name)?;
    manager.apply(AccountChange::RevokeRole { user, role: request.role }).await
}

pub(super) async fn role_add(call: &Call, request: AuthNameRequest) -> Changed {
    require_secret(call)?;
    Manager::of(call).await?.apply(AccountChange::AddRole { role: request.name }).await
}

pub(super) async fn role_delete(call: &Call, request: AuthRoleRequest) -> Changed {
    Manager::of(call).await?.apply(AccountChange::RemoveRole { role: request.role }).await
}

pub(super) async fn role_grant_permission(
    call: &Call,
    request: AuthRoleGrantPermissionRequest,
) -> Changed {
    let manager = Manager::of(call).await?;
    let permission = request.permission.ok_or(Status::PERMISSION_NOT_GIVEN)?;
    let access = match RoleAccess::try_from(permission.access) {
        Ok(RoleAccess::Read) => RangeAccess::Read,
        Ok(RoleAccess::Write) => RangeAccess::Write,
        Ok(RoleAccess::ReadWrite) => RangeAccess::ReadWrite,
        Err(_) => return Err(Status::INVALID_AUTH_MANAGEMENT.into()),
    };

    let grant =
        RangeGrant { access, key: Key(permission.key), range_end: Key(permission.range_end) };
    manager.apply(AccountChange::GrantRange { role: request.name, grant }).await
}

pub(super) async fn role_revoke_permission(
    call: &Call,
    request: AuthRoleRevokePermissionRequest,
) -> Changed {
    let AuthRoleRevokePermissionRequest { role, key, range_end } = request;
    let change = AccountChange::RevokeRange { role, key: Key(key), range_end: Key(range_end) };
    Manager::of(call).await?.apply(change).await
}

/// A call whose caller may manage users. Nobody else gets to hash a password or to queue a change.
struct Manager<'a> {
    call: &'a Call,
}

impl<'a> Manager<'a> {
    async fn of(call: &'a Call) -> Result<Manager<'a>, Error> {
        caller(call).await?.require_root()?;
        Ok(Manager { call })
    }

    async fn hash(
        &self,
        password: String,
        current: Option<PasswordHash>,
    ) -> Result<PasswordHash, Error> {
        if password.len() > PASSWORD_BYTES {
            return Err(Status::PASSWORD_TOO_LONG.into());
        }
        let passwords = self.call.server().gateway.gatekeeper.passwords();
        Ok(passwords.replace(self.call.peer().address.ip(), current, password).await?)
    }

    /// Makes a change, and responds once this gateway obeys it, so that a script's next command finds it in force.
    async fn apply(&self, change: AccountChange) -> Changed {
        let (call, server) = (self.call, self.call.server());
        let (gateway, within) = (&server.gateway, server.gateway.engine.deadline());

        // Each change invalidates the authorization of all others in flight, so they take turns.
        let turn = server.account_turn.lock().await;
        let version = self.commit(&change).await?;
        call.audit_act();

        // The change is durable, so a delay is no reason to report a failure.
        let _ = gateway.gatekeeper.until_version(version, within).await;
        drop(turn);

        gateway.observer.backups.send_users(version).await;
        Ok(AuthChangeResponse { header: call.header(0) })
    }

    /// Authorizes a change by this gateway's configuration, and has it made if that is still the cluster's. Otherwise a
    /// gateway that has not yet heard of `auth enable` would let anyone undo it.
    async fn commit(&self, change: &AccountChange) -> Result<ConfigVersion, Error> {
        let (call, gateway) = (self.call, &self.call.server().gateway);
        loop {
            // The principal must not be older than the configuration.
            let topology = call.topology().await?;
            let config = &topology.live.recorded.config;
            call.authenticate().await?.may_change_accounts(change, &config.users)?;

            let order = ChangeAccounts {
                change: change.clone(),
                access_checksum: Some(config.access_checksum()),
            };
            let endpoint = CHANGE_ACCOUNTS;
            let sending = gateway.observer.coordinators.order(&endpoint, &order, CHANGE);
            let failure = match call.author().scope(Box::pin(sending)).await {
                Ok(changed) => return Ok(changed.body.config_version),
                Err(failure) => failure,
            };
            if failure.0.code != ErrorCode::PreconditionFailed {
                return Err(explain(failure, &topology.live.recorded, change));
            }

            let (newer, within) = (config.config_version.next(), gateway.engine.deadline());
            gateway.gatekeeper.until_version(newer, within).await?;
        }
    }
}

/// Refuses a change that would look like protection in a cluster without a secret.
fn require_secret(call: &Call) -> Result<(), Status> {
    let protection = call.server().gateway.gatekeeper.check_can_protect();
    protection.map_err(|why| Status::new(Code::FailedPrecondition, format!("plinth: {why}")))
}

/// A name that no user can have names a missing user.
fn existing(name: &str) -> Result<UserName, Status> {
    user_of_etcd_name(name).ok_or(Status::USER_NOT_FOUND)
}

fn parse_hash(base64: &str) -> Result<PasswordHash, Status> {
    // etcd has this error for malformed base64.
    let bytes = STANDARD.decode(base64).map_err(|_| Status::NO_PASSWORD_USER)?;
    let hash = String::from_utf8_lossy(&bytes).parse::<PasswordHash>();
    hash.map_err(|error| {
        Status::new(
            Code::InvalidArgument,
            format!("plinth: hashedPassword must be {}", error.expected),
        )
    })
}

/// Returns etcd's error for a change that has failed. The director judged it by the same users and roles as are in
/// `recorded`, so judging it again gives the exact reason of a refusal.
fn explain(failure: Failure, recorded: &Recorded, change: &AccountChange) -> Error {
    let is_refusal = matches!(
        failure.0.code,
        ErrorCode::NotFound
            | ErrorCode::DuplicateName
            | ErrorCode::Unsatisfiable
            | ErrorCode::InvalidRequest
            | ErrorCode::LimitExceeded
    );
    match is_refusal.then(|| recorded.with_accounts(change).err()).flatten() {
        Some(error) => Error::caused(refusal(&error), failure),
        None => failure.into(),
    }
}

fn refusal(error: &UserError) -> Status {
    match error {
        UserError::Exists(_) => Status::USER_EXISTS,
        UserError::Unknown(_) => Status::USER_NOT_FOUND,
        UserError::RoleExists(_) => Status::ROLE_EXISTS,
        UserError::UnknownRole(_) => Status::ROLE_NOT_FOUND,
        UserError::EmptyRoleName => Status::ROLE_EMPTY,
        UserError::RoleNotGranted { .. } => Status::ROLE_NOT_GRANTED,
        UserError::RangeNotGranted(_) => Status::PERMISSION_NOT_GRANTED,
        UserError::NoRoot => Status::ROOT_USER_MISSING,
        UserError::RootLacksRole => Status::ROOT_ROLE_MISSING,
        UserError::EmptyRange | UserError::RootNeeded => Status::INVALID_AUTH_MANAGEMENT,
        UserError::TokenInUse(_)
        | UserError::NotGranted { .. }
        | UserError::Grant(_)
        | UserError::TooMany { .. } => {
            Status::new(Code::FailedPrecondition, format!("plinth: {error}"))
        }
    }
}
