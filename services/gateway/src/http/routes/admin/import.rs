//! The steps of `plinth import --from-etcd`.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::import::{
    BeginImport, FinishImport, ImportBatch, ImportStep, SKIP_VERSIONS, SkipVersions,
};
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Routes};
use plinth_types::Version;
use utoipa_axum::routes;

use crate::core::import;
use crate::core::import::{Importer, version_floor};
use crate::http::routes::admission::Admitted;
use crate::http::routes::codes::{COMMIT, READ};
use crate::http::state::HttpGateway;

/// How long the coordinators may take to accept an order.
const ORDER: Duration = Duration::from_secs(3);

pub(crate) fn routes() -> Routes<HttpGateway> {
    let refusals = &[ErrorCode::Unsatisfiable];
    Routes::new()
        .administrator(routes!(begin).fails(LED).fails(READ).fails(COMMIT).fails(refusals))
        .administrator(routes!(write).fails(READ).fails(COMMIT).fails(refusals))
        .administrator(routes!(finish).fails(LED).fails(READ).fails(COMMIT).fails(refusals))
}

/// Begins the import of an etcd. The cluster must have no keys and no continuous backup. If its version is not far
/// above etcd's revision, a recovery raises it.
#[utoipa::path(post, path = "/v1/import", operation_id = "begin_import", tag = "import", request_body = BeginImport, responses((status = 200, body = ImportStep)))]
async fn begin(admitted: Admitted, Json(request): Json<BeginImport>) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let floor = version_floor(request.revision)?;
    let mut version = import::check_import(&scoped, &request.id).await?;
    if !request.dry_run {
        let importer = import::importer(&scoped, &request.id).await?;
        raise_version(admitted.gateway(), &importer, floor).await?;
        version = importer.begin(request.revision).await?;
    }
    Ok(Json(ImportStep { version }))
}

/// Stores up to 1,000 keys and leases of the import in progress. Watchers do not see them.
#[utoipa::path(post, path = "/v1/import/batch", operation_id = "write_import_batch", tag = "import", request_body = ImportBatch, responses((status = 200, body = ImportStep)))]
async fn write(admitted: Admitted, Json(batch): Json<ImportBatch>) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let version =
        import::importer(&scoped, &batch.id).await?.write(&batch.keys, &batch.leases).await?;
    Ok(Json(ImportStep { version }))
}

/// Finishes the import in progress. etcd's API then reports all earlier revisions as compacted.
#[utoipa::path(post, path = "/v1/import/finish", operation_id = "finish_import", tag = "import", request_body = FinishImport, responses((status = 200, body = ImportStep)))]
async fn finish(admitted: Admitted, Json(request): Json<FinishImport>) -> Answer<ImportStep> {
    let scoped = admitted.authenticate(&()).await?;
    let (importer, floor) =
        (import::importer(&scoped, &request.id).await?, version_floor(request.revision)?);
    importer.check_latest().await?;
    // etcd may have gone on during the import, and its clients may have seen those revisions.
    raise_version(admitted.gateway(), &importer, floor).await?;
    Ok(Json(ImportStep { version: importer.finish().await? }))
}

/// Returns once the cluster's version is above `floor`.
async fn raise_version(
    gateway: &HttpGateway,
    importer: &Importer<'_>,
    floor: Version,
) -> Result<(), Failure> {
    // No version is returned during a recovery, so a retry does not interrupt the one that its predecessor began.
    if importer.version().await? > floor {
        return Ok(());
    }
    gateway.coordinators().order(&SKIP_VERSIONS, &SkipVersions { above: floor }, ORDER).await?;
    importer.wait_for_version(floor).await
}
