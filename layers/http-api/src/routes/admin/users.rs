//! Routes that list and change users.

use std::sync::Arc;

use axum::extract::State;
use plinth_access::authenticate::{new_token, token_hash};
use plinth_api::users::{
    AmendUser, AuthenticationSwitch, CHANGE_ACCOUNTS, CHANGE_USER, ChangeAccounts, ChangeUser,
    ListedUser, NewUser, REFUSALS, SetToken, UserToken, Users as ListedUsers,
};
use plinth_api::{ErrorCode, Nothing, coordinator};
use plinth_data::Topology;
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Path, Query, Routes};
use plinth_status::coordinators::{ASK, CHANGE};
use plinth_system_config::{ANONYMOUS, AccountChange, Authentication, Feature, User, UserChange};
use plinth_types::{ConfigVersion, UserName};
use serde::Deserialize;
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(users, add).fails(LED).fails(REFUSALS))
        .administrator(routes!(amend, remove).fails(LED).fails(REFUSALS))
        .administrator(routes!(renew, set_token).fails(LED).fails(REFUSALS))
        .administrator(routes!(switch).fails(LED).fails(REFUSALS))
}

async fn change_user(
    gateway: &HttpGateway,
    name: UserName,
    change: UserChange,
) -> Result<Option<ListedUser>, Failure> {
    if matches!(change, UserChange::Add(_)) {
        gateway.gatekeeper.require_secret()?;
    }

    // A cluster is closed before it loses a user, and after it has got one.
    let needs_switch = needs_explicit_switch(gateway, &name, &change).await?;
    let is_removal = change == UserChange::Remove;
    if needs_switch && is_removal {
        set_switch(gateway, true).await?;
    }
    let order = ChangeUser { name, change };
    let changed = gateway.observer.coordinators.order(&CHANGE_USER, &order, CHANGE).await?.body;
    if needs_switch && !is_removal {
        set_switch(gateway, true).await?;
    }

    gateway.observer.backups.send_users(changed.config_version).await;
    Ok(changed.user)
}

/// Returns true if a director of release 0.5.0, which may run below format level 28, could leave the cluster open after the
/// change. It opens a cluster that loses its last user, and does not close an opened one that gets its first.
async fn needs_explicit_switch(
    gateway: &HttpGateway,
    name: &UserName,
    change: &UserChange,
) -> Result<bool, Failure> {
    let is_current = |it: Arc<Topology>| it.live.recorded.config.supports(Feature::ClosedByDefault);
    if !matches!(change, UserChange::Add(_) | UserChange::Remove)
        || gateway.observer.readiness.topology().is_some_and(is_current)
    {
        return Ok(false);
    }

    // This gateway's configuration may lag.
    let config = gateway.observer.coordinators.ask(&coordinator::CONFIG).await?.body;
    if config.supports(Feature::ClosedByDefault) {
        return Ok(false);
    }
    Ok(if *change == UserChange::Remove {
        // Any removal counts, because two that race could each leave the other's user.
        config.authentication.is_automatic()
            && config.checks_users()
            && config.users.contains_key(name)
    } else {
        config.authentication == Authentication::Off && config.users.values().all(|it| it.from_etcd)
    })
}

/// Sets the switch, and waits until this gateway obeys it.
async fn set_switch(gateway: &HttpGateway, is_on: bool) -> Result<ConfigVersion, Failure> {
    // The administrator's token can always switch it off again, so no user is needed.
    let change = match is_on {
        true => AccountChange::Enable { needs_root: false },
        false => AccountChange::Disable,
    };
    let order = ChangeAccounts { change, access_checksum: None };
    let changed = gateway.observer.coordinators.order(&CHANGE_ACCOUNTS, &order, CHANGE).await?.body;

    // The change is durable, even if this gateway is slow to learn of it.
    _ = gateway.gatekeeper.until_version(changed.config_version, ASK).await;
    Ok(changed.config_version)
}

fn gone(user: Option<ListedUser>) -> Result<ListedUser, Failure> {
    user.ok_or_else(|| Failure::new(ErrorCode::NotFound, "the user was removed meanwhile"))
}

/// Lists the users, their grants and the roles, without tokens or passwords.
#[utoipa::path(get, path = "/v1/users", operation_id = "list_users", tag = "users", responses((status = 200, body = ListedUsers)))]
async fn users(State(gateway): State<HttpGateway>) -> Answer<ListedUsers> {
    let topology = gateway.started().await?;
    let recorded = &topology.live.recorded;
    let serves_anonymous = gateway.gatekeeper.openness().serves_anonymous(&recorded.config);
    Ok(Json(ListedUsers::of(recorded, serves_anonymous)))
}

/// Switches authentication on or off, and keeps the users. While it is off, anyone who reaches a gateway may read and write
/// all keys, unless the parameter `require_credentials` is 1.
#[utoipa::path(
    put, path = "/v1/authentication", operation_id = "switch_authentication", tag = "users",
    request_body = AuthenticationSwitch,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = AuthenticationSwitch))
)]
async fn switch(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(position): Json<AuthenticationSwitch>,
) -> Answer<AuthenticationSwitch> {
    if position.enabled {
        gateway.gatekeeper.require_secret()?;
    }

    let version = set_switch(&gateway, position.enabled).await?;
    gateway.observer.backups.send_users(version).await;
    Ok(Json(position))
}

/// Adds a user and returns its token, which cannot be shown again. Once any user exists, clients without a token have
/// only the grants of the user `anonymous`.
#[utoipa::path(
    post, path = "/v1/users", operation_id = "add_user", tag = "users", request_body = NewUser,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = UserToken))
)]
async fn add(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(new): Json<NewUser>,
) -> Answer<UserToken> {
    let (token, hash) = new_token(gateway.context.runtime());
    let is_anonymous = new.name.as_str() == ANONYMOUS;

    // The director chooses the salt.
    let user = User {
        tokens: if is_anonymous { Vec::new() } else { vec![hash] },
        grants: new.grants,
        expires_unix_ms: new.expires_unix_ms,
        requests_per_second: new.requests_per_second.filter(|rate| *rate > 0),
        storage_bytes: new.storage_bytes.filter(|bytes| *bytes > 0),
        bytes_per_second: new.bytes_per_second.filter(|rate| *rate > 0),
        watches: new.watches.filter(|watches| *watches > 0),
        exempt: new.exempt,
        ..User::default()
    };
    let user = gone(change_user(&gateway, new.name, UserChange::Add(user)).await?)?;
    Ok(Json(UserToken { user, token: (!is_anonymous).then_some(token) }))
}

/// Changes a user's grants or limits.
#[utoipa::path(
    patch, path = "/v1/users/{name}", operation_id = "amend_user", tag = "users",
    params(("name" = UserName, Path, description = "The user's name, such as billing")),
    request_body = AmendUser,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = ListedUser))
)]
async fn amend(
    State(gateway): State<HttpGateway>,
    Path(name): Path<UserName>,
    _: Query<Nothing>,
    Json(amendment): Json<AmendUser>,
) -> Answer<ListedUser> {
    gone(change_user(&gateway, name, UserChange::Amend(amendment)).await?).map(Json)
}

/// Removes a user and revokes its tokens. The cluster stays closed, even if this was its last user.
#[utoipa::path(
    delete, path = "/v1/users/{name}", operation_id = "remove_user", tag = "users",
    params(("name" = UserName, Path, description = "The user's name, such as billing")),
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = Nothing))
)]
async fn remove(
    State(gateway): State<HttpGateway>,
    Path(name): Path<UserName>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<Nothing> {
    change_user(&gateway, name, UserChange::Remove).await?;
    Ok(Json(Nothing {}))
}

/// How a token is replaced.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
struct RenewQuery {
    /// Keep the previous token valid until the next rotation, so that clients can switch over gradually.
    #[serde(default)]
    #[param(required = false)]
    keep_last: bool,
}

/// Rotates a user's token and returns the new one, which cannot be shown again.
#[utoipa::path(
    post, path = "/v1/users/{name}/token", operation_id = "renew_token", tag = "users",
    params(("name" = UserName, Path, description = "The user's name, such as billing"), RenewQuery),
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = UserToken))
)]
async fn renew(
    State(gateway): State<HttpGateway>,
    Path(name): Path<UserName>,
    Query(RenewQuery { keep_last }): Query<RenewQuery>,
    _: NoBody,
) -> Answer<UserToken> {
    if name.as_str() == ANONYMOUS {
        let detail = "anonymous stands for callers without a token, and has none";
        return Err(Failure::new(ErrorCode::Unsatisfiable, detail));
    }
    let (token, hash) = new_token(gateway.context.runtime());
    let change = UserChange::Token { hash, keep_last };
    let user = gone(change_user(&gateway, name, change).await?)?;
    Ok(Json(UserToken { user, token: Some(token) }))
}

/// Replaces a user's tokens with one that was generated elsewhere, for example by a secret manager. Repeating the request
/// changes nothing.
#[utoipa::path(
    put, path = "/v1/users/{name}/token", operation_id = "set_token", tag = "users",
    params(("name" = UserName, Path, description = "The user's name, such as billing")),
    request_body = SetToken,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = ListedUser))
)]
async fn set_token(
    State(gateway): State<HttpGateway>,
    Path(name): Path<UserName>,
    _: Query<Nothing>,
    Json(request): Json<SetToken>,
) -> Answer<ListedUser> {
    request.check(&name).map_err(|detail| Failure::new(ErrorCode::InvalidRequest, detail))?;

    let change = UserChange::Token { hash: token_hash(request.token.as_bytes()), keep_last: false };
    gone(change_user(&gateway, name, change).await?).map(Json)
}
