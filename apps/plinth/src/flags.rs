//! The flags and parsers that several commands share.

mod backup;
mod confirmation;
mod connection;
pub(crate) mod durations;
mod gateway_limits;
pub(crate) mod keys;
mod launch;
pub(crate) mod size;

pub(crate) use self::backup::{
    AccessArgs, BackupAction, BackupArgs, FromArgs, JobArgs, RestoreArgs, WhichArgs,
};
pub(crate) use self::confirmation::ConfirmArgs;
pub(crate) use self::connection::{AskArgs, CONNECTION, GATEWAY, HealthArgs};
pub(crate) use self::gateway_limits::{EtcdOptionArgs, GatewayLimitArgs};
pub(crate) use self::keys::{
    AddArgs, ConditionArgs, DeleteArgs, GetArgs, KeyArgs, ListArgs, PutArgs, TransactionArgs,
    WatchArgs,
};
pub(crate) use self::launch::{
    ANYWHERE, ClusterArgs, DISCOVERY_PORT, DevArgs, DownArgs, EtcdArgs, FOREMAN_PORT, ForemanArgs,
    GATEWAY_PORT, GatewayArgs, JaegerArgs, JoinArgs, LogFormat, NodeArgs, ResourceArgs,
    ServiceArgs, StartArgs, TelemetryArgs, UpArgs, WORKER_PORTS,
};
