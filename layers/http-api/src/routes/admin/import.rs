//! The steps of `plinth import` for an etcd or a snapshot. `plinth_import` describes their phases.

use std::time::Duration;

use plinth_access::principal::Principal;
use plinth_api::import::{
    AccountsOutcome, BeginImport, EtcdChanges, FinishImport, ImportBatch, ImportStep,
    ImportedAccounts, SKIP_VERSIONS, SkipVersions,
};
use plinth_api::users::{CHANGE_ACCOUNTS, ChangeAccounts};
use plinth_api::{ErrorCode, Nothing};
use plinth_data::engine::Scoped;
use plinth_import::accounts::Installation;
use plinth_import::{Importer, Phase, Position, check_prefix, version_floor};
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Query, Routes};
use plinth_status::coordinators::CHANGE;
use plinth_status::import_fence::ImportFence;
use plinth_types::{Key, Version};
use serde::Deserialize;
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::routes::admission::Admitted;
use crate::routes::codes::{COMMIT, READ};
use crate::state::HttpGateway;

/// How long the coordinators may take to accept an order.
const ORDER: Duration = Duration::from_secs(3);

const FINISHED: &str = "the previous import had already finished, and its keys are now served";
const IMPORT_BEGUN: &str =
    "the cluster refuses requests for the imported keys until the import is repeated or abandoned";
const NOTHING_TO_ABANDON: &str =
    "no unfinished import has stored keys, so the cluster keeps those that it has, and serves them";

pub(crate) fn routes() -> Routes<HttpGateway> {
    let refusals = &[ErrorCode::Unsatisfiable];
    Routes::new()
        .administrator(routes!(begin, abandon).fails(LED).fails(READ).fails(COMMIT).fails(refusals))
        .administrator(routes!(write).fails(READ).fails(COMMIT).fails(refusals))
        .administrator(routes!(finish).fails(LED).fails(READ).fails(COMMIT).fails(refusals))
}

/// Begins the import of an etcd. The cluster must have no continuous backup, and no keys but those of an unfinished import,
/// which are deleted. Requests for keys and leases fail with `not_ready` until the import is finished or abandoned. If the
/// cluster's version is not far above etcd's revision, a recovery raises it. etcd's users and roles are in force when
/// the request returns. With `prefix`, all this concerns only the keys with that prefix, and a backup may be running.
#[utoipa::path(post, path = "/v1/import", operation_id = "begin_import", tag = "import", request_body = BeginImport, responses((status = 200, body = ImportStep)))]
async fn begin(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(request): Json<BeginImport>,
) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    version_floor(request.revision)?;
    let prefix = request.prefix.clone().filter(|prefix| !prefix.as_bytes().is_empty());
    if let Some(prefix) = &prefix {
        check_prefix(prefix)?;
    }
    let mut importer = admitted.gateway().imports.importer(&scoped, &request.id).await?;
    importer.prefix = prefix;
    let steps = Steps { gateway: admitted.gateway(), importer };

    if request.dry_run {
        let position = Box::pin(steps.complete_previous()).await?;
        let accounts = Box::pin(steps.check(&position, &request)).await?;
        return Ok(Json(ImportStep { version: position.version, accounts }));
    }

    // The users come after the fence, so that a refused import changes nobody's access. They come before the keys, so that
    // a gateway which learns of the fence's end also knows them, and a lost fence exposes nothing.
    let mut step = ImportStep::at(Box::pin(steps.begin(&request)).await?);
    if let Some(accounts) = &request.accounts {
        step.accounts = Some(Box::pin(steps.install(accounts, scoped.principal())).await?);
    }
    Ok(Json(step))
}

/// Begins the import of a whole etcd for a follower, which installs the users itself.
pub(super) async fn begin_whole(
    gateway: &HttpGateway,
    scoped: &Scoped<'_>,
    request: &BeginImport,
) -> Result<(), Failure> {
    let steps = Steps { gateway, importer: gateway.imports.importer(scoped, &request.id).await? };
    Box::pin(steps.begin(request)).await.map(drop)
}

/// Stores up to 1,000 keys and leases of the import in progress. Watchers do not see them.
#[utoipa::path(post, path = "/v1/import/batch", operation_id = "write_import_batch", tag = "import", request_body = ImportBatch, responses((status = 200, body = ImportStep)))]
async fn write(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(batch): Json<ImportBatch>,
) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let importer = admitted.gateway().imports.importer(&scoped, &batch.id).await?;
    let steps = Steps { gateway: admitted.gateway(), importer };

    // This gateway may only be late to learn of the fence, so the coordinators decide.
    if scoped.principal().check_no_import().is_ok() && !steps.gateway.imports.is_prefix_fenced() {
        steps.importer.check_fence(&Box::pin(steps.position()).await?)?;
    }
    let version = steps.importer.write(&batch.keys, &batch.leases).await?;
    Ok(Json(ImportStep::at(version)))
}

/// Finishes the import in progress, and serves its keys. Reads and watches of them cannot begin at an earlier version,
/// except the watches in etcd's API that `changes` shows to have missed nothing.
#[utoipa::path(post, path = "/v1/import/finish", operation_id = "finish_import", tag = "import", request_body = FinishImport, responses((status = 200, body = ImportStep)))]
async fn finish(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(request): Json<FinishImport>,
) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let importer = admitted.gateway().imports.importer(&scoped, &request.id).await?;
    let steps = Steps { gateway: admitted.gateway(), importer };
    Ok(Json(ImportStep::at(Box::pin(steps.finish(request.revision, request.changes)).await?)))
}

/// How an import is abandoned.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
struct AbandonQuery {
    /// Keep the keys of an import that has lost its fence, and only end the finding `import_unfenced`.
    #[serde(default)]
    #[param(required = false)]
    keep_keys: bool,
}

/// Deletes the keys and leases of an unfinished import, and serves the empty cluster or prefix. Other keys are never deleted:
/// a cluster that has any instead is served again, and the request fails with `unsatisfiable`.
#[utoipa::path(delete, path = "/v1/import", operation_id = "abandon_import", tag = "import", params(AbandonQuery), responses((status = 200, body = ImportStep)))]
async fn abandon(
    admitted: Admitted,
    Query(query): Query<AbandonQuery>,
    _: NoBody,
) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let importer = admitted.gateway().imports.abandoner(&scoped).await?;
    let steps = Steps { gateway: admitted.gateway(), importer };
    Ok(Json(ImportStep::at(Box::pin(steps.abandon(query.keep_keys)).await?)))
}

/// Orders the changes of the row and of the fence. A request may end after any of them, and be repeated.
struct Steps<'a> {
    gateway: &'a HttpGateway,
    importer: Importer<'a>,
}

impl Steps<'_> {
    /// Lifts a fence that an interrupted request has closed, and returns the position after that. Even a dry run does so,
    /// because the outcome is already decided, and every import begins with a dry run.
    async fn complete_previous(&self) -> Result<Position, Failure> {
        let found = self.position().await?;
        if found.phase() != Phase::Closed {
            return Ok(found);
        }
        self.lift_if_closed().await?;

        let position = self.position().await?;
        let was_used = found.completed() > Version::ZERO && found.prefix() == self.prefix();
        if was_used && self.importer.has_keys(position.version).await? {
            return Err(Failure::new(ErrorCode::Unsatisfiable, FINISHED));
        }
        Ok(position)
    }

    /// Checks that the import could begin. A refusal has one line for each obstacle.
    async fn check(
        &self,
        position: &Position,
        request: &BeginImport,
    ) -> Result<Option<AccountsOutcome>, Failure> {
        let keys = self.importer.check(position, request).await;
        let Some(accounts) = &request.accounts else { return keys.map(|()| None) };
        let gatekeeper = &self.gateway.gatekeeper;
        let topology = gatekeeper.topology(self.gateway.engine.deadline()).await?;

        match (keys, Installation::plan(accounts, self.prefix(), &topology, gatekeeper)) {
            (Err(keys), Err(users)) if keys.0.code == ErrorCode::Unsatisfiable => {
                let detail = format!("{}\n{}", keys.0.detail, users.0.detail);
                Err(Failure::new(ErrorCode::Unsatisfiable, detail))
            }
            (keys, users) => keys.and(users).map(|it| Some(it.outcome())),
        }
    }

    /// Installs the users and roles of an import that has begun. The caller keeps its own access: it is an administrator, and
    /// no token or grant is removed.
    async fn install(
        &self,
        accounts: &ImportedAccounts,
        caller: &Principal,
    ) -> Result<AccountsOutcome, Failure> {
        let (gatekeeper, within) = (&self.gateway.gatekeeper, self.gateway.engine.deadline());
        loop {
            let topology = gatekeeper.topology(within).await?;
            let config = &topology.live.recorded.config;
            let installation = Installation::plan(accounts, self.prefix(), &topology, gatekeeper)
                .map_err(|failure| {
                let detail = format!("{}\n{IMPORT_BEGUN}", failure.0.detail);
                Failure::new(failure.0.code, detail)
            })?;
            let Some(change) = installation.change.clone() else {
                return Ok(installation.outcome());
            };
            caller.may_change_accounts(&change, &config.users)?;

            // The plan holds only for the users by which it was made.
            let order = ChangeAccounts { change, access_checksum: Some(config.access_checksum()) };
            let changed =
                self.gateway.observer.coordinators.order(&CHANGE_ACCOUNTS, &order, CHANGE).await;
            match changed.map(|it| it.body.config_version) {
                Ok(version) => {
                    self.gateway.observer.backups.send_users(version).await;
                    return Ok(installation.outcome());
                }
                Err(failure) if failure.0.code == ErrorCode::PreconditionFailed => {
                    gatekeeper.until_version(config.config_version.next(), within).await?;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn begin(&self, request: &BeginImport) -> Result<Version, Failure> {
        let position = self.complete_previous().await?;
        let result = self.begin_at(&position, request).await;
        // A user who wrote just before the fence keeps the cluster.
        if result.as_ref().is_err_and(|failure| failure.0.code == ErrorCode::Unsatisfiable)
            && self.importer.has_keys(self.importer.version().await?).await?
        {
            self.lift_if_unused().await?;
        }
        result
    }

    async fn begin_at(&self, first: &Position, request: &BeginImport) -> Result<Version, Failure> {
        // A late copy of the request must not delete the import's own keys.
        let has_begun = |it: &Position| it.unfinished() == Some(request.id.as_str());
        if has_begun(first) && first.phase() == Phase::Filling {
            return Ok(first.version);
        }
        Box::pin(self.check(first, request)).await?;
        let own_revisions = self.importer.own_revisions(first).await?;

        let fence = match &first.fence {
            Some(name) => name.clone(),
            None => match self.fence().raise(request.revision, self.prefix()).await {
                Ok(name) => name,
                // Another request may have raised one first, which this one then shares.
                Err(failure) => self.fence().current().await?.ok_or(failure)?.id().to_owned(),
            },
        };

        // Raising the version above the current one takes a recovery. That ends the commits in flight, and makes every gateway
        // learn of the fence before its next one. A repeated request does not insist, or slow recoveries would starve it.
        // The import of a prefix spares the other tenants that pause, and waits for the gateways instead, as a restore does.
        let mut forced = None;
        if first.fence.is_none() && self.prefix().is_none() {
            let current = self.importer.version().await?;
            if version_floor(current).is_ok() {
                forced = Some(request.revision.max(current));
            }
        }
        if forced.is_none() && first.phase() != Phase::Filling {
            self.fence().settle().await;
        }
        self.raise_version(forced.unwrap_or(request.revision)).await?;

        let position = self.position().await?;
        if has_begun(&position) && position.phase() == Phase::Filling {
            return Ok(position.version);
        }
        self.importer.discard(&position).await?;
        self.importer.begin(&self.position().await?, &fence, request.revision, own_revisions).await
    }

    async fn finish(
        &self,
        revision: Version,
        changes: Option<EtcdChanges>,
    ) -> Result<Version, Failure> {
        version_floor(revision)?;
        self.importer.check_latest(revision).await?;

        // etcd may have gone on during the import, and its clients may have seen those revisions.
        self.raise_version(revision).await?;
        self.importer.finish(&self.position().await?, changes).await?;
        self.lift_if_closed().await
    }

    async fn abandon(mut self, keeps_keys: bool) -> Result<Version, Failure> {
        self.lift_if_unused().await?;

        let position = self.position().await?;
        if keeps_keys {
            return self.importer.close_unfenced(&position).await.map(|()| position.version);
        }
        if position.unfinished().is_some() {
            self.importer.prefix = position.prefix().cloned();
            self.importer.discard(&position).await?;
            self.importer.close_empty(&self.position().await?).await?;
            return self.lift_if_closed().await;
        }

        if self.importer.has_keys(position.version).await? {
            return Err(Failure::new(ErrorCode::Unsatisfiable, NOTHING_TO_ABANDON));
        }
        Ok(position.version)
    }

    /// Lifts the fence unless an unfinished import is behind it.
    async fn lift_if_unused(&self) -> Result<(), Failure> {
        let position = self.position().await?;
        match position.phase() {
            Phase::Unfenced | Phase::Filling => return Ok(()),
            Phase::Raised => self.importer.close_unused(&position).await?,
            Phase::Closed => {}
        }
        self.lift_if_closed().await.map(drop)
    }

    /// Returns a version that is not before the fence was closed.
    async fn lift_if_closed(&self) -> Result<Version, Failure> {
        let position = self.position().await?;
        if let (Phase::Closed, Some(name)) = (position.phase(), &position.fence) {
            self.fence().lift(name, position.completed()).await?;
        }
        Ok(position.version)
    }

    /// Returns once the cluster's version is far enough above `revision`.
    async fn raise_version(&self, revision: Version) -> Result<(), Failure> {
        // No version is returned during a recovery, so a retry does not interrupt the one that its predecessor began.
        let floor = version_floor(revision)?;
        if self.importer.version().await? > floor {
            return Ok(());
        }

        let skip = SkipVersions { above: floor };
        self.gateway.observer.coordinators.order(&SKIP_VERSIONS, &skip, ORDER).await?;
        self.importer.wait_for_version(floor).await
    }

    async fn position(&self) -> Result<Position, Failure> {
        self.importer.position(self.fence().current()).await
    }

    fn prefix(&self) -> Option<&Key> {
        self.importer.prefix.as_ref()
    }

    fn fence(&self) -> ImportFence<'_> {
        self.gateway.observer.import_fence()
    }
}
