//! What every service answers.

use plinth_types::{Epoch, NodeId, Pid, ServiceRef, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

/// The identity of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Info {
    /// Which service.
    pub service: ServiceRef,
    /// On which node.
    pub node: NodeId,
    /// Which process.
    pub pid: Pid,
    /// The epoch it acts in; 0 outside of one.
    pub epoch: Epoch,
    /// The newest commit version it knows, where that means something.
    pub version: Option<Version>,
    /// The release that runs.
    #[serde(default)]
    pub release: String,
    /// Milliseconds since it started.
    pub uptime_ms: u64,
    /// The disk that it keeps its data on; absent where it keeps none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSpace>,
}

/// The room on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DiskSpace {
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Bytes that it has altogether.
    pub total_bytes: u64,
}

/// `GET /v1/info`.
pub const INFO: Endpoint<Nothing, Info> = Endpoint::get("/v1/info");

/// The path of the monitor stream: one JSON object a line.
pub const MONITOR_PATH: &str = "/v1/monitor";

/// A line of the monitor stream, every 100 ms while the process lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MonitorLine {
    /// The epoch it acts in; 0 outside of one.
    pub epoch: Epoch,
    /// What it is doing, such as a recovery phase.
    pub state: String,
    /// In the last line: why it exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<String>,
    /// In the last line: which services have not answered it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<ServiceRef>,
}

impl MonitorLine {
    /// The line of a process that goes on.
    #[must_use]
    pub fn new(epoch: Epoch, state: impl Into<String>) -> MonitorLine {
        MonitorLine { epoch, state: state.into(), exit: None, suspects: Vec::new() }
    }
}

/// A named check of `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Check {
    /// Its name.
    pub name: String,
    /// Whether it holds.
    pub ok: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// `GET /readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Readiness {
    /// Whether every check holds.
    pub ready: bool,
    /// The checks that fail; with `?verbose` those that hold too.
    pub checks: Vec<Check>,
}
