//! The commands that run one service: `plinth coordinator`, `director`, `sequencer`,
//! `commit-proxy`, `resolver`, `log`, `storage` and `gateway`.

use std::process::ExitCode;

use clap::Args;
use plinth_node::launch::Launch;
use plinth_node::roster::{self, World};
use plinth_runtime::{Placement, Scope};
use plinth_service::Exit;
use plinth_types::ServiceKind;

use crate::flags::{EtcdArgs, GatewayLimitArgs, ServiceArgs};
use crate::launch::process::{Contents, MakeDisk, run_with};
use crate::launch::resources::Resources;

/// The flags of `plinth gateway`.
#[derive(Args, Clone, Debug)]
pub struct GatewayArgs {
    /// As for every service.
    #[command(flatten)]
    pub service: ServiceArgs,
    /// etcd's API.
    #[command(flatten)]
    pub etcd: EtcdArgs,
    /// The limits of gateways.
    #[command(flatten)]
    pub limits: GatewayLimitArgs,
    /// Refuse anonymous callers while the cluster has no users. A node with --users-file passes this to its gateway
    #[arg(long, hide = true)]
    pub expects_users: bool,
}

/// Runs a service, but a foreman or gateway, as this process.
pub(crate) fn run(disk: MakeDisk, kind: ServiceKind, args: &ServiceArgs) -> ExitCode {
    run_with(disk, kind, args, &EtcdArgs::default(), contents(kind, args), run_as_task)
}

/// Runs a gateway as this process.
pub(crate) fn run_gateway(disk: MakeDisk, args: &GatewayArgs) -> ExitCode {
    let kind = ServiceKind::Gateway;
    let contents = contents(kind, &args.service);
    run_with(disk, kind, &args.service, &args.etcd, contents, |mut world, launch| {
        world.tuning.gateway.flags = args.limits.chosen();
        world.tuning.expects_users = args.expects_users;
        run_as_task(world, launch)
    })
}

fn contents(kind: ServiceKind, args: &ServiceArgs) -> Contents {
    match (roster::placement(kind), Resources::of(args.resources, 1).threads) {
        // A single helper would take over all the work, and gain nothing.
        (Placement::Movable, helpers @ 2..) => Contents::Service { helpers },
        _ => Contents::ONE_THREAD,
    }
}

/// The event loop measures and moves only spawned tasks, and the main task of a service does much of its work.
async fn run_as_task(world: World, launch: Launch) -> Exit {
    let (scope, _guard) = Scope::new();
    match scope.spawn("service", roster::run(world, launch)).await {
        Ok(Some(exit)) => exit,
        Ok(None) => Exit::new(Exit::PANIC, scope.failed().await.to_string()),
        Err(error) => Exit::new(Exit::PANIC, error.to_string()),
    }
}
