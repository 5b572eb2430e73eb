//! Routes that show or change the cluster. The service shell checks the caller's role before a handler runs.
//!
//! A change must not ignore a `dry_run` that it lacks. Its handler therefore extracts a `Query`, if only of `Nothing`, and either
//! `Json` or `NoBody`.

mod activity;
mod backup;
mod check;
mod client_trust;
mod cluster;
mod comparison;
mod events;
mod export;
mod follow;
mod import;
mod issuers;
mod members;
mod nodes;
mod read_only;
mod shards;
mod space;
mod standby;
mod usage;
mod users;

use plinth_service::Routes;

use crate::state::HttpGateway;

pub(super) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .merge(cluster::routes())
        .merge(nodes::routes())
        .merge(check::routes())
        .merge(shards::routes())
        .merge(backup::routes())
        .merge(standby::routes())
        .merge(import::routes())
        .merge(follow::routes())
        .merge(comparison::routes())
        .merge(read_only::routes())
        .merge(export::routes())
        .merge(members::routes())
        .merge(users::routes())
        .merge(issuers::routes())
        .merge(client_trust::routes())
        .merge(space::routes())
        .merge(events::routes())
        .merge(activity::routes())
        .merge(usage::routes())
}
