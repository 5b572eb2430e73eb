//! The coordinator: holds the epoch and the recorded configuration in Raft. Its leader appoints the director and watches it.
//!
//! The configuration is also stored in the cluster that it describes, so the coordinators can start from the storages when
//! their own disks are gone. Recovering logs and storages is the director's job.
//!
//! # A restart after every coordinator's disk was lost
//!
//! A cluster stops in epoch 7. Its coordinators A, B and C restart with empty directories; the logs and storages are intact.
//!
//! | step | module | new on the coordinators' disks |
//! |---|---|---|
//! | Each coordinator draws a new Raft id, because the votes of its old one are lost. It has no group, so Raft does not start. | `founding::identity` | the Raft id |
//! | The foremen report their storages and logs. | `registry` | |
//! | Each coordinator asks its peers, which have no group, and then those workers, which return the configuration of epoch 7. A silent service counts as unknown, never as empty. | `founding::inputs` | |
//! | Once enough of the config team has responded to rule out a newer configuration, [`plinth_system_config::bootstrap`] decides to found a group from this one. Until then the rounds repeat, and `/v1/status` names the missing services. | `founding::bootstrap` | |
//! | A is first by name, and proposes a ballot. A majority promise, and declare the old group lost. | `founding::proposer`, `founding::founder` | the promise |
//! | A sends the founding: a random group id, the members, the configuration, and floors for epochs and versions. The epoch floor is over a million above 7, because the lost group may have appointed epochs that no worker has heard of. | the same | the accepted founding |
//! | A majority have accepted, so A announces that the founding is chosen. Each member enters the group, starts Raft, and reports the source `storage`. | `founding::founder`, `consensus`, `startup` | the group |
//! | Raft elects a leader, which commits the founding as the first replicated state. | `leader`, `epochs::term` | the configuration, in Raft |
//! | The leader commits the appointment of a standby director for the epoch after the floor, and only then tells the director. | `epochs::term`, `epochs::director` | the epoch |
//! | The director recovers as after any failure. It locks the logs of epoch 7, records its layout, stores the configuration, and reports that the epoch is ready. | `http`, `state` | the new layout |
//!
//! If A dies during the ballot, B proposes in its turn, and learns from the promises of any founding that a majority has
//! accepted. If C is down, the founding gives it a placeholder id, which `membership` replaces when C asks to join. If too few
//! workers return to show which configuration is the newest, the coordinators wait for `manual_recovery`.
//!
//! # Layers
//!
//! Each layer imports only from those below it. The types in the second column keep their state private.
//!
//! | modules | own |
//! |---|---|
//! | `http`, `manual_recovery`, `leader` | the endpoints, an operator's recovery plans, and the leader's task |
//! | `handover` | nothing: it derives a planned stop's progress, and when to give up the leadership, from the nodes' reports |
//! | `node` | nothing: it connects the owners |
//! | `membership` | `Membership`: changes of Raft's members; `MemberRequests`: an operator's request in flight |
//! | `founding`; `epochs` | `Founder`: the Raft id, promises and group on disk; `Appointer`: the nodes' faults and the requested version floor; `epochs::term` appoints and watches directors, and `epochs` lists its other owners |
//! | `registry`; `faults` | `Registry`: the nodes' reports; deliberate bugs |
//! | `consensus` | `Consensus`: the running Raft instance |
//! | `startup`, `env`, `raft` | `Startup`: the bootstrap's decision; the process's settings; openraft's storage, network and timers |
//! | `state`, `records`, `contacts`, `meters`, `traces`, `config` | the replicated state machine, the records' encoding, the peers' addresses, metrics, traces and limits |
//!
//! # Invariants
//!
//! The numbers are those of `ARCHITECTURE.md`.
//!
//! - Every appointment has a new epoch, which is durable in a majority before the director hears of it (1).
//! - Only the latest appointed director records a layout, and only on top of the one that it has read (6, 11).
//! - A configuration is never replaced by an older one, and never by defaults (11).
//! - A vote, an entry or a promise is durable before it is acknowledged. A member that has lost its votes never votes again
//!   under the same Raft id. Invariants 1 and 11 rest on this.

mod config;
mod consensus;
mod contacts;
mod env;
mod epochs;
mod faults;
mod founding;
mod handover;
mod http;
mod leader;
mod manual_recovery;
mod membership;
mod meters;
mod node;
mod old_data;
mod raft;
mod records;
mod registry;
mod startup;
mod state;
mod traces;

use std::sync::Arc;

use plinth_service::{Context, DirectoryError, Exit, Host, Serving, WorkerDirectory, announce};
use plinth_store::{Disk, StoreError};
use tokio::sync::mpsc;

use crate::founding::{Identity, TABLES, bootstrap};
use crate::node::Node;
use crate::records::RecordError;

pub use config::{ClusterFile, Config, CoordinatorAddress};

/// The capacity of the queue from the handlers to the leader's task.
const EVENTS: usize = 64;

/// The document of the coordinator's API.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    http::shared_routes().openapi()
}

/// Runs a coordinator until it is asked to stop or something ends it.
pub fn serve(host: Host, config: Config, disk: Arc<dyn Disk>) -> Serving {
    Box::pin(start(host, config, disk))
}

async fn start(host: Host, config: Config, disk: Arc<dyn Disk>) -> Exit {
    let context = host.context();
    if let Err(fault) = config.cluster.check(context.service()) {
        return Exit::usage(fault);
    }
    let Config { directory, cluster, foreman, cold_start_wait, first_failure_timeout } = config;
    context.set_cluster(cluster.cluster_id);

    // Open the store, then announce it to the foreman.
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
    let store = Some(directory.manifest().store);
    let responses = foreman.clone().map(|foreman| announce(&context, foreman, store));

    context.set_check("bootstrap", Err("not decided".to_owned()));
    let (events, received) = mpsc::channel(EVENTS);
    let node =
        Node::new(context.clone(), cluster, foreman, first_failure_timeout, identity, events);
    let routes = http::shared_routes().clone().with_state(Arc::clone(&node));

    // Nobody edits the cluster file of `--join`, so all coordinators in it may be gone. The foreman knows the current ones.
    if let Some(responses) = responses
        && node.env.cluster.virtual_address(context.service()).is_some()
    {
        drop(context.scope().spawn("contacts", node.env.contacts.clone().follow(responses)));
    }

    // The routes are served during the bootstrap, because the peers' bootstraps depend on them.
    let main = async move {
        if let Err(error) = node.founder.start_from_disk().await {
            return Exit::failure(error);
        }
        let bootstrap = bootstrap::run(Arc::clone(&node.founder), cold_start_wait);
        drop(context.scope().spawn("bootstrap", bootstrap));
        drop(context.scope().spawn("leaderless", Arc::clone(&node.founder).time_leaderless()));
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

/// Opens the coordinator's store. A damaged journal is set aside, and the coordinator starts as after the loss of its
/// disk, with a Raft id that has never voted.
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

/// Reads the whole store, so that damage is found now. Damage is the inner error; any other failure ends the process.
async fn read_identity(
    directory: &mut WorkerDirectory,
    disk: &dyn Disk,
    context: &Context,
) -> Result<Result<Identity, RecordError>, Exit> {
    // A torn tail was either never synced or lost by the disk. The rollback check tells the two apart.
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
