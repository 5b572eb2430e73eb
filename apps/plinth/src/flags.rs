//! The flags and parsers that several commands share.

pub(crate) mod backup;
mod confirmation;
mod connection;
pub(crate) mod durations;
mod gateway_limits;
pub(crate) mod keys;
mod launch;
pub(crate) mod parameters;
pub(crate) mod size;

pub(crate) use self::backup::{AccessArgs, FromArgs, JobArgs, WhichArgs};
pub(crate) use self::confirmation::ConfirmArgs;
pub(crate) use self::connection::{AskArgs, CONNECTION, GATEWAY};
pub(crate) use self::gateway_limits::{EtcdOptionArgs, GatewayLimitArgs};
pub(crate) use self::keys::{ConditionArgs, ESCAPED_HELP, KeyArgs};
pub(crate) use self::launch::{
    ANYWHERE, ClusterArgs, EtcdArgs, LogFormat, ResourceArgs, ServiceArgs, StartArgs, TelemetryArgs,
};
