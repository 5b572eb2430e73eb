//! Follows the live layout by its changes. `GET /v1/layout` sends all of it with every response.

use plinth_system_config::{ConfigDelta, Directory, Recorded};
use plinth_types::{ConfigVersion, Epoch};
use serde::{Deserialize, Serialize};

use crate::Endpoint;
use crate::director::{LiveLayout, Placed};

/// Names the layout that the caller has. The defaults mean that it has none.
#[derive(
    Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema, utoipa::IntoParams,
)]
#[serde(default)]
pub struct LayoutUpdateQuery {
    /// The layout's epoch.
    pub epoch: Epoch,
    /// The index of the caller's layout.
    pub index: u64,
    /// The number of the caller's configuration.
    pub config_version: ConfigVersion,
    /// How long to wait for another layout, in milliseconds. At most 30,000.
    pub wait_ms: u64,
}

impl LayoutUpdateQuery {
    /// Returns the query of a caller that has `known`.
    #[must_use]
    pub fn after(known: Option<&LiveLayout>, wait_ms: u64) -> LayoutUpdateQuery {
        let stamp = known.map(|it| it.recorded.stamp()).unwrap_or_default();
        let index = known.map_or(0, |it| it.index);
        LayoutUpdateQuery {
            epoch: stamp.epoch,
            index,
            config_version: stamp.config_version,
            wait_ms,
        }
    }

    /// Returns true if the caller has this layout.
    #[must_use]
    pub fn has(&self, live: &LiveLayout) -> bool {
        (self.epoch, self.index) == (live.recorded.config.epoch, live.index)
    }
}

/// The response to a request that waits for a new layout.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LayoutUpdate {
    /// The change of the layout; absent if the caller's layout is current.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<LayoutChange>,
}

/// The step from the caller's layout to the current one.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LayoutChange {
    /// The index of the current layout.
    pub index: u64,
    /// Whether commits are accepted.
    pub accepting_commits: bool,
    /// The process of each service that runs.
    pub directory: Vec<Placed>,
    /// The configuration, whole or as a delta.
    #[schema(value_type = Object)]
    pub config: ConfigUpdate,
    /// The format level at which the epoch began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_format_level: Option<u32>,
}

/// A configuration in the form that its receiver can use.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConfigUpdate {
    /// The receiver has one of another epoch, or a much older one.
    Whole(Box<Recorded>),
    /// The receiver has the delta's base.
    Delta(Box<ConfigDelta>),
}

impl LayoutChange {
    /// Returns the current layout, or `None` if `known` is not the layout that the query named.
    #[must_use]
    pub fn apply(self, known: Option<&LiveLayout>) -> Option<LiveLayout> {
        let LayoutChange { index, accepting_commits, directory, config, epoch_format_level } = self;
        let recorded = match config {
            ConfigUpdate::Whole(recorded) => *recorded,
            ConfigUpdate::Delta(delta) => delta.apply(&known?.recorded)?,
        };
        let processes: Directory =
            directory.iter().map(|it| (it.service.clone(), it.pid.clone())).collect();
        let config = recorded.config.to_memory(&processes);
        Some(LiveLayout {
            index,
            accepting_commits,
            config,
            recorded,
            directory,
            epoch_format_level,
        })
    }
}

/// `GET /v1/layout/updates`, on the director.
pub const LAYOUT_UPDATE: Endpoint<LayoutUpdateQuery, LayoutUpdate> =
    Endpoint::get("/v1/layout/updates");
