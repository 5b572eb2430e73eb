//! The coordinator: holds the epoch and the recorded layout, in Raft; its leader appoints the
//! director and watches it.
//!
//! - Every appointment is a fresh epoch, durable in a majority before the director hears of it.
//! - A layout is recorded only by the latest appointed director, on top of the one it has read.
//! - A configuration is never replaced by an older one, and defaults never replace any.
//! - A vote, an entry, a promise is durable before it is answered; a member that lost its votes never
//!   votes again under the same identity.
//!
//! What it starts from is decided by [`plinth_system_config::bootstrap`], from what this crate
//! gathers. It repairs nothing and recovers nothing: that is the director's.

mod config;
mod consensus;
mod contacts;
mod env;
mod epochs;
mod founding;
mod http;
mod leader;
mod manual_recovery;
mod membership;
mod meters;
mod node;
mod raft;
mod records;
mod registry;
mod startup;
mod state;

use std::sync::Arc;

use plinth_service::{Context, DirectoryError, Exit, Host, Serving, WorkerDirectory, announce};
use plinth_store::{Disk, StoreError};
use tokio::sync::mpsc;

use crate::founding::{Identity, TABLES, bootstrap};
use crate::node::Node;
use crate::records::RecordError;

pub use config::{ClusterFile, Config, CoordinatorAddress};

/// What the leader's task may have to do at a time.
const EVENTS: usize = 64;

/// The document of the coordinator's API.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::ROUTES.openapi()
}

/// Runs a coordinator until it is asked to stop or something ends it.
#[must_use]
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>) -> Serving {
    Box::pin(start(host, config, disk))
}

async fn start(host: Host, config: Config, disk: Arc<dyn Disk>) -> Exit {
    let context = host.context();
    if let Err(fault) = config.cluster.check(context.service()) {
        return Exit::usage(fault);
    }
    let Config { directory, cluster, foreman } = config;
    context.set_cluster(cluster.cluster_id);
    let opened = WorkerDirectory::open_or_create(
        &*disk,
        directory,
        Some(cluster.cluster_id),
        context.service(),
        context.runtime(),
    );
    let mut directory = match opened {
        Ok(directory) => directory,
        Err(error) => return error.exit(),
    };
    let identity = match open_identity(&mut directory, &*disk, &context).await {
        Ok(identity) => identity,
        Err(exit) => return exit,
    };
    if let Some(foreman) = foreman.clone() {
        drop(announce(&context, foreman, Some(directory.manifest().store)));
    }
    context.set_check("bootstrap", Err("not decided".to_owned()));
    let (events, received) = mpsc::channel(EVENTS);
    let node = Node::new(context.clone(), cluster, foreman, identity, events);
    let routes = http::ROUTES.clone().with_state(Arc::clone(&node));
    let main = async move {
        if let Err(error) = node.founder.start_from_disk().await {
            return Exit::failure(error);
        }
        drop(context.scope().spawn("bootstrap", bootstrap::run(Arc::clone(&node.founder))));
        drop(context.scope().spawn("leader", leader::run(Arc::clone(&node), received)));
        let exit = tokio::select! {
            biased;
            reason = node.env.until_broken() => Exit::failure(reason),
            () = context.stopping() => Exit::clean(),
        };
        // Held until here, so that no other process takes the directory while this one lives.
        drop(directory);
        exit
    };
    host.run(routes, main).await
}

/// Opens what the coordinator keeps. Where that is damaged it begins anew, as after the loss of its disk: under
/// another identity, which has never voted.
async fn open_identity(
    directory: &mut WorkerDirectory,
    disk: &dyn Disk,
    context: &Context,
) -> Result<Identity, Exit> {
    let damage = match read_identity(directory, disk, context).await? {
        Ok(identity) => return Ok(identity),
        Err(damage) => damage,
    };
    let aside = directory.set_journal_aside(disk).map_err(|error| error.exit())?;
    let aside = aside.display();
    tracing::error!(%damage, %aside, "this coordinator's journal is damaged: it begins anew without it");
    let identity = read_identity(directory, disk, context).await?;
    identity.map_err(|damage| Exit::failure(damage.to_string()))
}

/// Reads all that is kept, so that damage is found now. It is in the answer; any other failure ends the process.
async fn read_identity(
    directory: &mut WorkerDirectory,
    disk: &dyn Disk,
    context: &Context,
) -> Result<Result<Identity, RecordError>, Exit> {
    // A torn end was never synced, or the disk has lost the last of what was: that is for `rollback` to find.
    let store = match directory.open_journal(disk, TABLES).await {
        Ok(opened) => opened.store,
        Err(DirectoryError::Store(error @ StoreError::Corrupt { .. })) => {
            return Ok(Err(error.into()));
        }
        Err(error) => return Err(error.exit()),
    };
    let read = match raft::peek(&store) {
        Ok(_) => Identity::open(store, context.runtime()).await,
        Err(error) => Err(error),
    };
    match read {
        Err(error) if !error.is_damage() => Err(Exit::failure(error.to_string())),
        read => Ok(read),
    }
}
