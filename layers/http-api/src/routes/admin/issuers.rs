//! Issuers of signed tokens, as the administrator sees and changes them.

use axum::extract::State;
use plinth_access::signed_tokens::key_report;
use plinth_api::issuers::{CHANGE_ISSUER, ChangeIssuer, Issuers, KeyReport, refused};
use plinth_api::users::REFUSALS;
use plinth_api::{ErrorCode, Nothing, coordinator};
use plinth_data::errors::invalid;
use plinth_jwt::KeySet;
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Path, Query, Routes};
use plinth_status::coordinators::CHANGE;
use plinth_system_config::Issuer;
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(issuers).fails(LED))
        .administrator(routes!(put, remove).fails(LED).fails(REFUSALS))
}

async fn change_issuer(
    gateway: &HttpGateway,
    name: String,
    issuer: Option<Issuer>,
) -> Answer<Nothing> {
    let order = ChangeIssuer { name, issuer };
    let changed = gateway.observer.coordinators.order(&CHANGE_ISSUER, &order, CHANGE).await?.body;
    gateway.observer.backups.send_users(changed.config_version).await;
    Ok(Json(Nothing {}))
}

/// Lists the identity providers whose tokens (JWT) are accepted.
#[utoipa::path(get, path = "/v1/issuers", operation_id = "list_issuers", tag = "users", responses((status = 200, body = Issuers)))]
async fn issuers(State(gateway): State<HttpGateway>) -> Answer<Issuers> {
    let topology = gateway.started().await?;
    let issuers = topology.live.recorded.config.issuers.clone();
    Ok(Json(Issuers { issuers, keys: gateway.gatekeeper.signed_tokens().reports() }))
}

/// Adds an issuer or replaces its settings. Every given key must be usable, and a JWKS URL must yield a usable key.
/// An issuer that has mappings must keep at least one.
#[utoipa::path(
    put, path = "/v1/issuers/{issuer}", operation_id = "put_issuer", tag = "users",
    params(("issuer" = String, Path, description = "The issuer's `iss` claim, percent-encoded")),
    request_body = Issuer,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = KeyReport))
)]
async fn put(
    State(gateway): State<HttpGateway>,
    Path(name): Path<String>,
    _: Query<Nothing>,
    Json(issuer): Json<Issuer>,
) -> Answer<KeyReport> {
    gateway.gatekeeper.require_secret()?;

    let configured = KeySet::parse(&issuer.keys);
    configured.check_all_usable().map_err(|why| invalid("keys", why))?;
    // The director checks this too, but the URL must be valid before it is fetched.
    issuer.check(&name).map_err(|error| Failure::from(refused(&error)))?;
    keep_mappings(&gateway, &name, &issuer).await?;

    let mut fetched = None;
    if let Some(source) = &issuer.jwks {
        let set = gateway
            .gatekeeper
            .signed_tokens()
            .fetch(source)
            .await
            .map_err(|why| invalid("jwks", why))?;
        set.check().map_err(|why| invalid("jwks", format!("{}: {why}", source.url)))?;
        fetched = Some(set);
    }
    change_issuer(&gateway, name, Some(issuer)).await?;
    Ok(Json(key_report(&configured, fetched.as_ref())))
}

/// Refuses settings without mappings for an issuer that has some, as when a script only meant to replace a key. The issuer
/// could then name any user.
async fn keep_mappings(gateway: &HttpGateway, name: &str, new: &Issuer) -> Result<(), Failure> {
    if !new.subjects.is_empty() {
        return Ok(());
    }

    // This gateway's configuration may lag behind the issuer's removal.
    let config = gateway.observer.coordinators.ask(&coordinator::CONFIG).await?.body;
    if config.issuers.get(name).is_some_and(|current| !current.subjects.is_empty()) {
        let detail = "the issuer has mappings, and without them its tokens could name any user; repeat them with --map, \
                      or first run `plinth users issuer remove`";
        return Err(Failure::new(ErrorCode::Unsatisfiable, detail).with("field", "subjects"));
    }
    Ok(())
}

/// Stops accepting the tokens of an identity provider.
#[utoipa::path(
    delete, path = "/v1/issuers/{issuer}", operation_id = "remove_issuer", tag = "users",
    params(("issuer" = String, Path, description = "The issuer's `iss` claim, percent-encoded")),
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = Nothing))
)]
async fn remove(
    State(gateway): State<HttpGateway>,
    Path(name): Path<String>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<Nothing> {
    change_issuer(&gateway, name, None).await
}
