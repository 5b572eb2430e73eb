//! What every service answers.

use plinth_types::{Epoch, NodeId, Pid, ServiceRef, Version};
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Nothing};

/// The identity of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Info {
    /// The service's name.
    pub service: ServiceRef,
    /// The node that the process runs on.
    pub node: NodeId,
    /// The process that runs the service.
    pub pid: Pid,
    /// The service's current epoch, or 0 if it has none.
    pub epoch: Epoch,
    /// The newest commit version that the service knows, if it tracks one.
    pub version: Option<Version>,
    /// The release of Plinth.
    #[serde(default)]
    pub release: String,
    /// Milliseconds since the process started.
    pub uptime_ms: u64,
    /// The disk that holds the service's data; absent if it stores none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSpace>,
}

/// The size and free space of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DiskSpace {
    /// Free space, in bytes.
    pub free_bytes: u64,
    /// Total size, in bytes.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Returns the space that is kept free for deletions and compaction: a tenth of the disk, from 64 MiB to 2 GiB.
    /// A store writes its memory out in pieces of 16 MiB, and 2 GiB are some seconds of writes at a disk's full speed.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        (self.total_bytes / 10).clamp(64 << 20, 2 << 30)
    }
}

/// `GET /v1/info`.
pub const INFO: Endpoint<Nothing, Info> = Endpoint::get("/v1/info");

/// The path of the monitor stream: one JSON object a line.
pub const MONITOR_PATH: &str = "/v1/monitor";

/// A line of the monitor stream, sent every 100 ms while the process runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MonitorLine {
    /// The service's current epoch, or 0 if it has none.
    pub epoch: Epoch,
    /// The current state, such as a recovery phase.
    pub state: String,
    /// The reason for exiting; only in the last line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<String>,
    /// The services that did not respond; only in the last line.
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
    /// The name of the check.
    pub name: String,
    /// Whether the check passed.
    pub ok: bool,
    /// The reason for a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The readiness of a service, with the checks that determine it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Readiness {
    /// Whether every check passed.
    pub ready: bool,
    /// The failed checks, or all checks with `?verbose`.
    pub checks: Vec<Check>,
}
