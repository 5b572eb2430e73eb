//! The cluster's side of `plinth compare`: its keys and leases in etcd's terms, and the differences of its users.

use plinth_api::import::ImportedKey;
use plinth_api::import::comparison::{
    AccountsQuery, ComparedAccounts, ComparedKeys, ComparedLeases, KeysQuery, LeasesQuery,
};
use plinth_api::{Nothing, Problem};
use plinth_data::copy::Copier;
use plinth_data::lease_ids::etcd_lease_id;
use plinth_import::accounts::ClusterAccounts;
use plinth_service::{Answer, Fails as _, Failure, Json, Query, Routes};
use plinth_types::{KeyRange, KeyRow, Version};
use utoipa_axum::routes;

use crate::routes::admission::Admitted;
use crate::routes::codes::READ;
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(keys).fails(READ))
        .administrator(routes!(leases).fails(READ))
        .administrator(routes!(accounts).fails(READ))
}

/// Returns a page of keys with their revisions and leases as etcd reports them.
#[utoipa::path(post, path = "/v1/import/compare/keys", operation_id = "read_keys_to_compare", tag = "import", request_body = KeysQuery, responses((status = 200, body = ComparedKeys)))]
async fn keys(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(query): Json<KeysQuery>,
) -> Answer<ComparedKeys> {
    let copier = Copier::for_comparison(admitted.authenticate(&()).await?)?;
    Box::pin(read_keys(admitted.gateway(), &copier, &query)).await.map(Json)
}

/// Returns a page of the leases of etcd's API.
#[utoipa::path(post, path = "/v1/import/compare/leases", operation_id = "read_leases_to_compare", tag = "import", request_body = LeasesQuery, responses((status = 200, body = ComparedLeases)))]
async fn leases(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(query): Json<LeasesQuery>,
) -> Answer<ComparedLeases> {
    let copier = Copier::for_comparison(admitted.authenticate(&()).await?)?;
    Box::pin(copier.etcd_leases(query.from)).await.map(Json)
}

/// Returns the differences between the cluster's users and roles and those of an etcd. Changes nothing.
#[utoipa::path(post, path = "/v1/import/compare/accounts", operation_id = "compare_accounts", tag = "import", request_body = AccountsQuery, responses((status = 200, body = ComparedAccounts)))]
async fn accounts(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(query): Json<AccountsQuery>,
) -> Answer<ComparedAccounts> {
    let copier = Copier::for_comparison(admitted.authenticate(&()).await?)?;
    let topology = copier.scoped().topology().await?;
    let config = &topology.live.recorded.config;
    let cluster = ClusterAccounts {
        users: &config.users,
        roles: &config.roles,
        checks_users: config.checks_users(),
    };
    Ok(Json(ComparedAccounts { differences: cluster.differences(&query) }))
}

/// Returns the next keys.
async fn read_keys(
    gateway: &HttpGateway,
    copier: &Copier<'_>,
    query: &KeysQuery,
) -> Result<ComparedKeys, Failure> {
    let selected = KeyRange::of_prefix(&query.prefix);
    let topology = copier.scoped().topology().await?;
    let backups = topology.backups();
    let whole_import = backups.origin.as_ref().map_or(Version::ZERO, |origin| origin.completed);
    let is_tenant = backups.imported_at(&selected) > whole_import;

    let unread = KeyRange { from: query.from.clone(), ..KeyRange::user_keys() };
    let Some(range) = selected.intersection(&unread) else {
        return Ok(ComparedKeys {
            keys: Vec::new(),
            next: None,
            followed_revision: None,
            is_tenant,
        });
    };
    let version = copier.scoped().read_version().await?;
    let followed_revision = gateway.observer.follower.revision_at(version).await;
    let followed_revision = followed_revision.map_err(Problem::from)?;
    let page = copier.stored_rows(&range, version).await?;

    let mut keys = Vec::new();
    for KeyRow { key, row } in page.rows {
        keys.push(ImportedKey {
            key,
            created: row.created.unwrap_or_default(),
            changed: row.changed.unwrap_or_default(),
            count: row.count,
            lease: row.lease.map_or(0, etcd_lease_id),
            value: row.value,
        });
    }
    let next = page.rest.map(|rest| rest.from);
    Ok(ComparedKeys { keys, next, followed_revision, is_tenant })
}
