//! The resolver's endpoints.

use axum::extract::State;
use plinth_api::resolver::{self, Assignment, Resolution, Status, Verdicts};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Answer, FENCED, Json, Routes, SharedRoutes, operations};
use plinth_telemetry::record_version;
use tracing::Span;

use crate::driver::{Event, Handle};

/// The endpoints and who may call them.
pub(crate) fn shared_routes() -> &'static Routes<Handle> {
    static ROUTES: SharedRoutes<Handle> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Handle> {
    let routes = operations! {
        tag = "resolver";

        /// Assigns the resolver to an epoch, with an empty history. A lower epoch, or another director of the same epoch, is
        /// refused.
        service: json(resolver::ASSIGN, assign).fails(FENCED);
        /// Decides a batch, once the one before it is decided. The same batch always gets the same verdicts.
        service: linked_json(resolver::RESOLVE, resolve)
            .fails(FENCED)
            .fails(&[ErrorCode::Overloaded]);
        /// Returns the resolver's status.
        observer: custom(resolver::STATUS, status).fails(&[ErrorCode::NotReady]);
    };
    routes.describe("Plinth resolver", "Decides which transactions of a key range conflict.")
}

async fn assign(handle: Handle, assignment: Assignment) -> Answer<Nothing> {
    handle.ask(|reply| Event::Assign(assignment, reply)).await?;
    Ok(Json(Nothing {}))
}

async fn resolve(handle: Handle, batch: Resolution) -> Answer<Verdicts> {
    record_version(&Span::current(), batch.version.0);
    let verdicts = handle.ask(|reply| Event::Resolve(batch, reply)).await?;
    Ok(Json(Verdicts { verdicts }))
}

async fn status(State(handle): State<Handle>) -> Answer<Status> {
    handle.answer(Event::Status).await
}
