//! Authenticate and AuthStatus. A user's password is one of its Plinth tokens, and also serves as its etcd token.

use plinth_api::ErrorCode;
use plinth_etcd::{
    AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, Status,
};

use super::call::Call;
use super::error::Error;

/// The user name that goes with the administrator's token.
const ADMINISTRATOR: &str = "root";

pub(super) async fn authenticate(
    call: &Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Error> {
    // Tokens cannot be checked before the users are known.
    let is_enabled = status(call, AuthStatusRequest {}).await?.enabled;
    let token = request.password.trim();
    let cause = match call.server().shell.identify(token.as_bytes()).await {
        Ok((_, user))
            if user.as_ref().map_or(ADMINISTRATOR, |user| user.name.as_str()) == request.name =>
        {
            return Ok(AuthenticateResponse { header: call.header(0), token: token.to_owned() });
        }
        Ok(_) => None,
        Err(failure) if failure.0.code == ErrorCode::Unauthenticated => Some(failure),
        Err(failure) => return Err(failure.into()),
    };
    // After `AUTH_NOT_ENABLED`, clients continue without a token.
    let status = if is_enabled { Status::AUTH_FAILED } else { Status::AUTH_NOT_ENABLED };
    Err(match cause {
        Some(cause) => Error::caused(status, cause),
        None => status.into(),
    })
}

pub(super) async fn status(call: &Call, _: AuthStatusRequest) -> Result<AuthStatusResponse, Error> {
    let server = call.server();
    let topology = server.gateway.gatekeeper().topology(server.gateway.config().deadline).await?;
    let config = &topology.live.recorded.config;
    let is_closed_here = server.requires_credentials || server.gateway.config().expects_users;
    let enabled = is_closed_here || !config.is_open();
    Ok(AuthStatusResponse {
        header: call.header(0),
        enabled,
        auth_revision: config.stamp().config_version.0,
    })
}
