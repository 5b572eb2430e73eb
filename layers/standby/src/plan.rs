//! Chooses the state and the settings with which a new standby is founded.

use plinth_api::backup::RestorePlan;
use plinth_backup::{Among, At, Error, Store, original_config, plan_among};
use plinth_system_config::backup::Standby;
use plinth_types::ConfigVersion;

use crate::old_data;

/// The founding of a standby.
#[derive(Clone, Debug)]
pub struct StandbyPlan {
    /// The newest state of the primary.
    pub plan: RestorePlan,
    /// The standby's first settings.
    pub standby: Box<Standby>,
}

/// Plans a new standby of the cluster that writes the newest continuous backup, or that has written `timeline`.
///
/// # Errors
/// As [`plinth_backup::plan`]; also if that cluster could not notice the standby's promotion.
pub async fn plan_standby(store: &Store, timeline: Option<&str>) -> Result<StandbyPlan, Error> {
    let among = timeline.map_or(Among::Continuous, Among::Timeline);
    let plan = plan_among(store, among, At::Latest).await?;
    let config = original_config(store, &plan.restore).await?;
    let refused = |why: &dyn std::fmt::Display| {
        Error::Refused(format!(
            "the cluster that has written {} cannot have a standby: {why}",
            store.location.url
        ))
    };
    old_data::check_notices_standbys(&config).map_err(|why| refused(&why))?;
    if config.parameters.forbid_standbys != 0 {
        return Err(refused(&"it has the parameter forbid_standbys"));
    }
    let backup = config.backups.continuous.as_ref();
    let backup = backup.ok_or_else(|| refused(&"run `plinth backup start` there first"))?;

    let standby = Box::new(Standby {
        since: ConfigVersion::default(),
        primary: config.tenure(),
        demoted_in: None,
        discards: false,
        users_at: None,
        retention_ms: backup.retention_ms,
        interval_ms: backup.interval_ms,
        promotion: None,
    });
    Ok(StandbyPlan { plan, standby })
}
