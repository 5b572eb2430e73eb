//! The flags of `plinth node` and `plinth foreman`, and the default ports of `--join`.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Args};
use plinth_foreman::discovery::Seed;
use plinth_types::{ServiceKind, ServiceName};

use crate::flags::durations::{UNBOUNDED, seconds};
use crate::flags::{ANYWHERE, EtcdArgs, FromArgs, GatewayLimitArgs, ServiceArgs, parameters};

/// The gateway's port with `--join`. It opens once the node knows its cluster.
pub(crate) const GATEWAY_PORT: u16 = 4000;
/// The port at which nodes with `--join` find each other. No other is open while a node waits for the founding.
pub(crate) const DISCOVERY_PORT: u16 = 4401;
/// The foreman's port with `--join`.
pub(crate) const FOREMAN_PORT: u16 = 4500;
/// The other services' ports with `--join`.
pub(crate) const WORKER_PORTS: RangeInclusive<u16> = 4501..=4599;

/// The flags of `plinth foreman`.
#[derive(Args, Clone, Debug)]
pub struct ForemanArgs {
    /// As for every service.
    #[command(flatten)]
    pub service: ServiceArgs,
    /// Kinds of worker that the foreman may start, separated by commas; defaults to all. Omit a kind whose workers are
    /// started externally, for example as containers
    #[arg(long, value_delimiter = ',', value_name = "KINDS", value_parser = made_kind)]
    pub makes: Option<Vec<ServiceKind>>,
}

fn made_kind(text: &str) -> Result<ServiceKind, String> {
    let kinds = plinth_foreman::Config::KINDS;
    let kind = text.parse().ok().filter(|kind| kinds.contains(kind));
    kind.ok_or_else(|| {
        let names = kinds.map(ServiceKind::as_str).join(", ");
        format!("expected one or more of {names}")
    })
}

/// The flags with which a node founds or joins a cluster without a cluster file.
#[derive(Args, Clone, Debug, Default)]
pub struct JoinArgs {
    /// Join the cluster of these nodes, or found one if all are empty and `plinth init --data-dir` has prepared one of
    /// them. Separate them by commas. Each is an IP address, a host name whose first label is the node's name, or NODE=HOST
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "HOSTS",
        env = "PLINTH_JOIN",
        conflicts_with_all = ["cluster_file", "coordinator"]
    )]
    pub join: Vec<Seed>,
    /// Parameter of a new cluster, such as logs=5; may be repeated. Like --from, it is ignored once the cluster exists
    #[arg(long, value_name = "NAME=VALUE", requires = "join", value_parser = parameters::assignment)]
    pub set: Vec<(String, u64)>,
    /// Users of a new cluster, in the format of `plinth users apply`. Give it to all nodes. It changes no existing
    /// cluster, but the node refuses anonymous callers while that has no users
    #[arg(long, value_name = "FILE", requires = "join")]
    pub users_file: Option<PathBuf>,
    /// Let anyone who reaches a new cluster read and write all keys. It changes no existing cluster; `plinth users disable`
    /// does
    #[arg(long, requires = "join")]
    pub open: bool,
    /// How long the nodes of --join must all be empty before they found a cluster. Nodes that are not listed
    /// have this long to object
    #[arg(long, value_name = "TIME", default_value_t = 3, requires = "join", value_parser = seconds(3..=86_400))]
    pub founding_wait: u64,
    /// The backup that a new cluster restores or follows.
    #[command(flatten)]
    pub from: FromArgs,
}

/// The flags that only Plinth's own processes and tests pass to a node.
const INTERNAL: [&str; 8] =
    ["foreman", "lock-patience", "makes", "name", "no-links", "number", "parent-pipe", "statics"];

/// The headings of `plinth node --help`, each with its flags. Those for backups have their own.
#[rustfmt::skip]
const GROUPS: [(&str, &[&str]); 7] = [
    ("Joining or founding a cluster", &["join", "set", "users-file", "open", "founding-wait", "cluster-file", "coordinator"]),
    ("This node", &["node", "zone", "data-dir", "memory", "threads", "one-process", "stop-wait"]),
    ("Network", &["bind", "advertise", "worker-ports", "gateway-bind"]),
    ("Security", &["secret-file", "admin-token-file", "tls-dir", "plaintext", "insecure", "state-reads"]),
    ("Traces and logs", &["otlp", "trace-ui", "log", "log-format", "slow-request-ms"]),
    ("Limits of the gateway", &["max-connections", "max-requests", "max-watches"]),
    ("etcd's API", &[
        "etcd-bind", "etcd-advertise", "etcd-client-ca", "etcd-client-crl", "etcd-max-connections", "etcd-max-streams",
        "etcd-max-watches", "etcd-max-txn-ops", "etcd-version",
    ]),
];

/// Hides a flag, or puts it below its heading. Other commands share these flags, and list them differently.
fn arrange(flag: Arg) -> Arg {
    let name = flag.get_long().unwrap_or_default().to_owned();
    if INTERNAL.contains(&name.as_str()) {
        return flag.hide(true);
    }

    let group = GROUPS.into_iter().find(|(_, names)| names.contains(&name.as_str()));
    match group {
        Some((heading, _)) => flag.help_heading(heading),
        None => flag,
    }
}

/// The flags of `plinth node`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("node", |flag| flag.required(false).required_unless_present("join")),
    mut_arg("cluster_file", |flag| flag.required(false).required_unless_present("join")),
    mut_arg("data_dir", |flag| flag.help("Directory for all of this node's data")),
    override_usage = "plinth node --join <HOSTS> --data-dir <DIR> [OPTIONS]\n       \
        plinth node --cluster-file <FILE> --node <NODE> --data-dir <DIR> [OPTIONS]",
    mut_args = arrange
)]
pub struct NodeArgs {
    /// The alternative to a cluster file.
    #[command(flatten)]
    pub join: JoinArgs,
    /// As for the foreman.
    #[command(flatten)]
    pub foreman: ForemanArgs,
    /// Workers that always run on this node, separated by commas; defaults to a director, a gateway, and a coordinator if
    /// the cluster file lists one or --join is given
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub statics: Option<Vec<ServiceName>>,
    /// Run a coordinator at this host:port, if the cluster file does not list it or lists another address. A new
    /// coordinator waits for `plinth members add`
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_COORDINATOR")]
    pub coordinator: Option<String>,
    /// Address for the node's gateway to listen on; with --join, it defaults to port 4000 of --bind
    #[arg(long, value_name = "ADDRESS", env = "PLINTH_GATEWAY_BIND", default_value = ANYWHERE)]
    pub gateway_bind: String,
    /// etcd's API at the node's gateway.
    #[command(flatten)]
    pub etcd: EtcdArgs,
    /// The limits of gateways.
    #[command(flatten)]
    pub limits: GatewayLimitArgs,
    /// Run all of the node's services in one process. With --one-process=false, each has its own, which takes more
    /// processor time and memory
    #[arg(
        long,
        env = "PLINTH_ONE_PROCESS",
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        hide_possible_values = true,
        value_parser = BoolishValueParser::new()
    )]
    pub one_process: bool,
    /// Stop everything when standard input, a pipe, is closed
    #[arg(long)]
    pub parent_pipe: bool,
    /// How long to wait for an exiting process to release the data directory
    #[arg(long, default_value_t = 0, value_name = "TIME", value_parser = seconds(0..=UNBOUNDED))]
    pub lock_patience: u64,
    /// After SIGTERM, keep running for up to this long while the cluster needs this node because another is
    /// down. A second signal ends the wait
    #[arg(long, default_value_t = 0, value_name = "TIME", env = "PLINTH_STOP_WAIT", value_parser = seconds(0..=UNBOUNDED))]
    pub stop_wait: u64,
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use super::*;

    #[test]
    fn every_flag_of_a_node_is_hidden_or_has_a_heading() {
        let command = NodeArgs::augment_args(Command::new("node"));
        let find = |name: &str| command.get_arguments().find(|flag| flag.get_long() == Some(name));
        for name in INTERNAL {
            assert!(find(name).is_some_and(Arg::is_hide_set), "--{name}");
        }
        for (heading, names) in GROUPS {
            for name in names {
                assert_eq!(find(name).and_then(Arg::get_help_heading), Some(heading), "--{name}");
            }
        }

        // Without a group, a flag would inherit the heading of the flags for backups.
        let of_backups = FromArgs::augment_args(Command::new("from"));
        for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
            let name = flag.get_long().unwrap();
            let is_grouped = GROUPS.iter().any(|(_, names)| names.contains(&name));
            let is_of_backups =
                of_backups.get_arguments().any(|other| other.get_long() == Some(name));
            assert!(is_grouped || is_of_backups, "--{name} has no group");
        }
    }
}
