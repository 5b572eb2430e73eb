//! The commands that run one service: `plinth coordinator`, `director`, `sequencer`,
//! `commit-proxy`, `resolver`, `log`, `storage` and `gateway`.

use std::process::ExitCode;

use clap::Args;
use plinth_node::roster;
use plinth_types::ServiceKind;

use crate::flags::{EtcdArgs, GatewayLimitArgs, ServiceArgs};
use crate::launch::process::{MakeDisk, Threads, run_with};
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
    let threads = match kind {
        ServiceKind::Storage => Threads::Several(Resources::of(args.resources, 1).threads),
        _ => Threads::One,
    };
    run_with(disk, kind, args, &EtcdArgs::default(), threads, roster::run)
}

/// Runs a gateway as this process.
pub(crate) fn run_gateway(disk: MakeDisk, args: &GatewayArgs) -> ExitCode {
    let threads = Threads::Several(Resources::of(args.service.resources, 1).threads);
    run_with(disk, ServiceKind::Gateway, &args.service, &args.etcd, threads, |mut world, launch| {
        world.tuning.gateway.flags = args.limits.chosen();
        world.tuning.expects_users = args.expects_users;
        roster::run(world, launch)
    })
}
