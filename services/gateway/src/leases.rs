//! Leases: keys that go after a time, unless somebody renews it.

use axum::extract::State;
use plinth_api::gateway::Action;
use plinth_api::leases::{KeyLease, LeaseAnswer, LeaseId, LeaseRequest, LeaseStatus, Ttl};
use plinth_api::{ErrorCode, Nothing};
use plinth_client::Transaction;
use plinth_service::{Answer, Fails as _, Failure, Json, Path, Routes};
use plinth_system_config::{LEASES_LEVEL, Permission};
use utoipa_axum::routes;

use crate::admission::Admitted;
use crate::execute::{COMMIT, READ, Stop};
use crate::http::Gateway;

pub(crate) fn routes() -> Routes<Gateway> {
    let unknown = &[ErrorCode::NotFound, ErrorCode::Unsatisfiable];
    Routes::new()
        .user(routes!(grant).fails(READ).fails(COMMIT).fails(unknown))
        .user(routes!(lease, renew, revoke).fails(READ).fails(COMMIT).fails(unknown))
}

fn ended(id: LeaseId) -> Failure {
    let detail = format!("there is no lease {id}: it has ended, and its keys are gone");
    Failure::new(ErrorCode::NotFound, detail)
}

impl Gateway {
    /// Refuses leases while there may be storages that don't know them.
    fn has_leases(&self) -> Result<(), Failure> {
        let level = self.database().topology().map(|now| now.live.recorded.config.format_level);
        match level.filter(|level| *level < LEASES_LEVEL) {
            None => Ok(()),
            Some(level) => Err(Failure::new(
                ErrorCode::Unsatisfiable,
                format!(
                    "leases need format level {LEASES_LEVEL}, and the cluster is at {level}: once every node runs \
                     this release, `plinth config raise {LEASES_LEVEL}`"
                ),
            )),
        }
    }

    /// Refuses to write keys with leases that have ended.
    pub(crate) async fn check_leases(
        &self,
        transaction: &Transaction,
        actions: &[Action],
    ) -> Result<(), Stop> {
        for action in actions {
            let Action::SetLeased(_, _, lease) = action else { continue };
            self.has_leases()?;
            if let KeyLease::Granted(id) = lease
                && Box::pin(transaction.lease(*id)).await?.is_none()
            {
                return Err(ended(*id).into());
            }
            self.expiry().granted();
        }
        Ok(())
    }

    /// Grants or renews a lease.
    async fn lend(&self, id: LeaseId, new: Option<Ttl>) -> Answer<LeaseAnswer> {
        self.has_leases()?;
        let lent = self.database().run(self.deadline(), async |transaction: Transaction| {
            let ttl = match new {
                Some(ttl) => {
                    transaction.grant_lease(id, ttl)?;
                    ttl
                }
                None => transaction.renew_lease(id).await?.ok_or_else(|| ended(id))?,
            };
            Ok::<_, Stop>((transaction, ttl))
        });
        let (transaction, ttl) = lent.await.map_err(Failure::from)?;
        self.expiry().granted();
        let version = transaction.versionstamp().unwrap_or_default().version;
        Ok(Json(LeaseAnswer { lease: id, ttl, version }))
    }
}

/// Grants a lease. Keys that are written with it go when it ends: soon after its time, never before it.
#[utoipa::path(post, path = "/v1/leases", operation_id = "grant_lease", tag = "leases",
    request_body = LeaseRequest, responses((status = 200, body = LeaseAnswer)))]
async fn grant(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    Json(LeaseRequest { ttl }): Json<LeaseRequest>,
) -> Answer<LeaseAnswer> {
    let requester = admitted.requester(&gateway).await?;
    requester.may_somewhere(Permission::Write)?;
    let id = LeaseId(gateway.context().runtime().random_u128());
    gateway.lend(id, Some(ttl)).await
}

/// Has a lease last as long again, from now on.
#[utoipa::path(put, path = "/v1/leases/{lease}", operation_id = "renew_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "the lease")),
    responses((status = 200, body = LeaseAnswer)))]
async fn renew(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    Path(id): Path<String>,
) -> Answer<LeaseAnswer> {
    let id = parsed(&id)?;
    let requester = admitted.requester(&gateway).await?;
    requester.may_somewhere(Permission::Write)?;
    gateway.lend(id, None).await
}

/// A lease and its keys.
#[utoipa::path(get, path = "/v1/leases/{lease}", operation_id = "get_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "the lease")),
    responses((status = 200, body = LeaseStatus)))]
async fn lease(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    Path(id): Path<String>,
) -> Answer<LeaseStatus> {
    let id = parsed(&id)?;
    let requester = admitted.requester(&gateway).await?;
    requester.may_somewhere(Permission::Read)?;
    let read = gateway.database().run(gateway.deadline(), async |transaction: Transaction| {
        let lease = transaction.lease(id).await?.ok_or_else(|| ended(id))?;
        Ok::<_, Stop>((lease, transaction.keys_of_lease(id).await?.0))
    });
    let (lease, keys) = read.await.map_err(Failure::from)?;
    Ok(Json(LeaseStatus { lease: id, ttl: lease.ttl, renewed: lease.renewed.version, keys }))
}

/// Ends a lease at once, and removes its keys.
#[utoipa::path(delete, path = "/v1/leases/{lease}", operation_id = "revoke_lease", tag = "leases",
    params(("lease" = LeaseId, Path, description = "the lease")),
    responses((status = 200, description = "it has ended", body = Nothing)))]
async fn revoke(
    State(gateway): State<Gateway>,
    admitted: Admitted,
    Path(id): Path<String>,
) -> Answer<Nothing> {
    let id = parsed(&id)?;
    let requester = admitted.requester(&gateway).await?;
    requester.may_somewhere(Permission::Write)?;
    let revoked = gateway.database().revoke_lease(id, gateway.deadline()).await;
    if revoked.map_err(crate::execute::failed)? { Ok(Json(Nothing {})) } else { Err(ended(id)) }
}

fn parsed(id: &str) -> Result<LeaseId, Failure> {
    id.parse().map_err(|_| {
        Failure::new(
            ErrorCode::NotFound,
            format!("{id:?} is no lease: it has 32 hexadecimal digits"),
        )
    })
}
