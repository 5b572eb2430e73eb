//! The processor time, memory and disk that each node uses, and the speed of its logs.

use plinth_types::{NodeId, ServiceRef};
use serde::{Deserialize, Serialize};

use crate::common::DiskSpace;

/// A node's use of its machine over the last 5 s. It covers the foreman and the workers that the foreman has started, and
/// omits services that run in containers of their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeResources {
    /// The processor time used, in thousandths of a processor.
    pub cpu_millicores: u32,
    /// The processors available to the node, in thousandths: those of the machine, or the quota of its container.
    pub cpu_limit_millicores: u32,
    /// The share of the time in which a thread was ready to run but got no processor, for the thread that waited longest.
    pub cpu_wait_percent: u32,
    /// The seconds for which `cpu_wait_percent` has been 50 or more; 0 if it is lower now.
    pub starved_seconds: u32,
    /// How late at least two of five timers of the foreman were, in milliseconds. Shows pauses of the whole machine. Absent in older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u64>,
    /// The resident memory of the node's processes without mapped files, in bytes.
    pub memory_bytes: u64,
    /// The machine's memory, or the container's limit if that is lower, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
    /// The file system of the node's data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSpace>,
    /// The typical duration of the latest syncs of the node's log, in milliseconds. Absent if it has no log that responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_ms: Option<u64>,
}

impl NodeResources {
    /// The value of `cpu_wait_percent` from which a node counts as starved.
    pub const STARVED_PERCENT: u32 = 50;
}

/// The figures of one node in `/v1/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeFigures {
    /// The node's name.
    pub node: NodeId,
    /// Absent for 5 s after the node has started, and if it or the coordinator runs a release that does not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<NodeResources>,
    /// The node's logs that serve the current epoch and have responded.
    pub logs: Vec<LogFigures>,
}

/// The speed and the lag of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogFigures {
    /// The log's service.
    pub service: ServiceRef,
    /// The median duration of the latest syncs, in milliseconds. Absent before the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_ms: Option<u64>,
    /// The age of the write that is not on disk yet, in milliseconds; 0 if there is none.
    pub lag_ms: u64,
    /// The distance to the newest version that any log has on disk.
    pub lag_versions: u64,
}

/// The nodes' resources over the last hour, as far as the responding gateway has seen them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResourceHistory {
    /// The length of each sample, in milliseconds.
    pub interval_ms: u64,
    /// The nodes that have reported within the hour, ordered by name.
    pub nodes: Vec<NodeSeries>,
}

/// One node's samples, newest first. Each is the highest value of its interval, or null if the node did not report one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeSeries {
    /// The node's name.
    pub node: NodeId,
    /// The processor time used, in thousandths of a processor.
    pub cpu_millicores: Vec<Option<u32>>,
    /// The share of the time spent waiting for a processor.
    pub cpu_wait_percent: Vec<Option<u32>>,
    /// The resident memory, in MiB.
    pub memory_mib: Vec<Option<u32>>,
    /// The duration of a sync, in milliseconds.
    pub sync_ms: Vec<Option<u32>>,
}
