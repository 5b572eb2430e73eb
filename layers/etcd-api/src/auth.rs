//! The calls of the Auth service that change nothing: logins, and the lists of users and roles.

use plinth_access::gatekeeper::Login;
use plinth_access::principal::Principal;
use plinth_api::ErrorCode;
use plinth_etcd::{
    AuthEmptyRequest, AuthNameRequest, AuthRoleGetResponse, AuthRoleRequest, AuthRolesResponse,
    AuthStatusRequest, AuthStatusResponse, AuthUsersResponse, AuthenticateRequest,
    AuthenticateResponse, RoleAccess, RolePermission, Status,
};
use plinth_service::Failure;
use plinth_system_config::{
    ROOT_USER, RangeAccess, RangeGrant, SystemConfig, etcd_name, user_of_etcd_name,
};
use plinth_types::ServiceRef;

use super::call::Call;
use super::error::Error;

/// Logins have their own limit, so that a flood of them leaves other calls alone.
pub(super) const AUTHENTICATE_ROUTE: &str = "/v3/auth/authenticate";

/// Exchanges a password for a session's token. A user's Plinth token also serves as a password, as does the administrator's
/// for `root`, and is returned unchanged.
pub(super) async fn authenticate(
    call: &Call,
    AuthenticateRequest { name, password }: AuthenticateRequest,
) -> Result<AuthenticateResponse, Error> {
    // Tokens cannot be checked before the users are known.
    let is_enabled = needs_login(call, &call.topology().await?.live.recorded.config);
    let respond = |token| Ok(AuthenticateResponse { header: call.header(0), token });
    call.claim_name(&name);

    let token = password.trim();
    let cause = match call.server().shell.identify(token.as_bytes()).await {
        Ok((_, user)) if user.as_ref().map_or(ROOT_USER, |user| user.name.as_str()) == name => {
            return respond(token.to_owned());
        }
        Ok(_) => None,
        // Only a JWT has a cause that is worth reporting. Anything else may be a password.
        Err(failure) if failure.0.code == ErrorCode::Unauthenticated => {
            plinth_jwt::is_jwt(token.as_bytes()).then_some(failure)
        }
        Err(failure) => return Err(failure.into()),
    };

    if call.lacks_certificate().await? {
        let detail =
            "etcd's clients have a trusted authority, so a password needs a client certificate";
        let cause = cause.unwrap_or_else(|| Failure::new(ErrorCode::Unauthenticated, detail));
        return Err(Error::caused(Status::AUTH_FAILED, cause));
    }

    let gatekeeper = &call.server().gateway.gatekeeper;
    let status = match gatekeeper.log_in(call.peer().address.ip(), &name, password).await? {
        Login::Session(token) => return respond(token),
        Login::NoPasswordUser => Status::NO_PASSWORD_USER,
        Login::Refused if is_enabled => Status::AUTH_FAILED,
        // After this error, clients continue without a token.
        Login::Refused => Status::AUTH_NOT_ENABLED,
    };
    Err(match cause {
        Some(cause) => Error::caused(status, cause),
        None => status.into(),
    })
}

pub(super) async fn status(call: &Call, _: AuthStatusRequest) -> Result<AuthStatusResponse, Error> {
    let topology = call.topology().await?;
    let config = &topology.live.recorded.config;

    // Until users are checked, only a token or a certificate may set them up. Its holder must see that `auth enable` is still
    // to be done.
    Ok(AuthStatusResponse {
        header: call.header(0),
        enabled: config.checks_users() || (needs_login(call, config) && !call.has_token()),
        auth_revision: config.stamp().config_version.0,
    })
}

/// Returns false if the caller's client may continue without a token.
fn needs_login(call: &Call, config: &SystemConfig<ServiceRef>) -> bool {
    let is_open = call.server().gateway.gatekeeper.openness().serves_anonymous(config);
    config.checks_users() || (!is_open && call.peer().certificate.is_none())
}

/// Authenticates the caller of the Auth service, and applies its rate limit.
pub(super) async fn caller(call: &Call) -> Result<Principal, Error> {
    let principal = call.authenticate().await.map_err(|error| match error.cause() {
        // Only a certificate can name a user who does not exist.
        Some(cause) if cause.0.code == ErrorCode::Forbidden => {
            Error::caused(Status::USER_NOT_FOUND, cause.clone())
        }
        _ => error,
    })?;
    call.throttle(&principal).await?;
    Ok(principal)
}

pub(super) async fn user_list(
    call: &Call,
    _: AuthEmptyRequest,
) -> Result<AuthUsersResponse, Error> {
    caller(call).await?.require_root()?;

    let topology = call.topology().await?;
    let mut users: Vec<String> =
        topology.live.recorded.config.users.keys().filter_map(etcd_name).collect();
    users.sort();
    Ok(AuthUsersResponse { header: call.header(0), users })
}

pub(super) async fn user_get(
    call: &Call,
    request: AuthNameRequest,
) -> Result<AuthRolesResponse, Error> {
    let name = user_of_etcd_name(&request.name);
    caller(call).await?.may_see_user(name.as_ref())?;

    let topology = call.topology().await?;
    let user = name.and_then(|name| topology.live.recorded.config.users.get(&name));
    let roles = user.ok_or(Status::USER_NOT_FOUND)?.roles.iter().cloned().collect();
    Ok(AuthRolesResponse { header: call.header(0), roles })
}

pub(super) async fn role_list(
    call: &Call,
    _: AuthEmptyRequest,
) -> Result<AuthRolesResponse, Error> {
    caller(call).await?.require_root()?;

    let topology = call.topology().await?;
    let roles = topology.live.recorded.config.roles.keys().cloned().collect();
    Ok(AuthRolesResponse { header: call.header(0), roles })
}

pub(super) async fn role_get(
    call: &Call,
    request: AuthRoleRequest,
) -> Result<AuthRoleGetResponse, Error> {
    caller(call).await?.may_see_role(&request.role)?;

    let topology = call.topology().await?;
    let role =
        topology.live.recorded.config.roles.get(&request.role).ok_or(Status::ROLE_NOT_FOUND)?;
    let permissions = role.grants.iter().map(permission).collect();
    Ok(AuthRoleGetResponse { header: call.header(0), permissions })
}

pub(super) fn permission(grant: &RangeGrant) -> RolePermission {
    let access = match grant.access {
        RangeAccess::Read => RoleAccess::Read,
        RangeAccess::Write => RoleAccess::Write,
        RangeAccess::ReadWrite => RoleAccess::ReadWrite,
    };
    RolePermission {
        access: access.into(),
        key: grant.key.0.clone(),
        range_end: grant.range_end.0.clone(),
    }
}
