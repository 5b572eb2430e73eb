//! The meaning of old configurations and claims that were read from a backup.
//!
//! A cluster that serves has at least level 27, but a backup can have any level. It may be years
//! old, or come from a primary that is upgraded after its standby.

use plinth_system_config::SystemConfig;
use plinth_types::ServiceRef;

use crate::succession::Successor;

type Config = SystemConfig<ServiceRef>;

/// From this level on, a primary notices when a standby succeeds it.
const STANDBYS_LEVEL: u32 = 22;
/// From this level on, a primary hands over only after a verdict, and asks whether standbys follow.
const SUCCESSION_LEVEL: u32 = 27;

/// Checks that a primary would notice the promotion of a standby. The error names the remedy.
pub(crate) fn check_notices_standbys(primary: &Config) -> Result<(), String> {
    let level = primary.format_level;
    if level >= STANDBYS_LEVEL {
        return Ok(());
    }
    Err(format!(
        "it has format level {level}, and a primary needs {STANDBYS_LEVEL}; run \
         `plinth config raise` there first"
    ))
}

/// Returns true if a primary heeds verdicts, so that a switch can be cancelled safely.
/// `had_succession` is the result for its previous configuration.
pub(crate) fn has_succession(primary: &Config, had_succession: bool) -> bool {
    // A primary whose level was raised while it was handing over has accepted the switch without a
    // verdict. A cancellation would succeed, and leave no primary.
    let backups = &primary.backups;
    let is_handing_over = backups.standby().is_some() && backups.continuous.is_some();
    primary.format_level >= SUCCESSION_LEVEL && (had_succession || !is_handing_over)
}

/// Returns true if a standby that is silent about one of these planned claims may be a primary.
///
/// Below level 27, a standby that is promoted by force keeps the name of its planned claim. Without
/// the bucket it leaves no trace of that, and a successor to the claim would later make it step
/// down, with commits that it has acknowledged. A claim does not name its level, so this holds for
/// every claim of release 0.5.0 and earlier.
pub(crate) fn may_hide_promotion(claims: &[Successor]) -> bool {
    claims.iter().any(|claim| !claim.needs_handover)
}

#[cfg(test)]
mod tests {
    use plinth_system_config::backup::{Fence, Standby};
    use plinth_system_config::decode_stored;
    use plinth_types::ConfigVersion;

    use super::*;

    /// Returns a configuration with a continuous backup and a restore.
    fn at_level(format_level: u32) -> Config {
        let stored =
            include_bytes!("../../../libs/system-config/tests/golden/config-level-11.json");
        let config: Config = decode_stored(stored).unwrap();
        Config { format_level, ..config }
    }

    #[test]
    fn a_primary_can_have_a_standby_from_level_22_on() {
        assert_eq!(check_notices_standbys(&at_level(22)), Ok(()));
        let refusal = check_notices_standbys(&at_level(21)).unwrap_err();
        assert!(refusal.contains("`plinth config raise`"), "{refusal}");
    }

    #[test]
    fn a_raise_during_a_handover_does_not_allow_a_cancellation() {
        assert!(!has_succession(&at_level(26), false));
        assert!(has_succession(&at_level(27), false));

        let mut demoted = at_level(27);
        let standby = Standby {
            since: ConfigVersion::default(),
            primary: demoted.tenure(),
            demoted_in: Some(demoted.epoch),
            discards: false,
            users_at: None,
            retention_ms: 0,
            interval_ms: None,
            promotion: None,
        };
        let restore = demoted.backups.restore().unwrap().clone();
        demoted.backups.fence = Some(Fence::Standby { restore, standby: Box::new(standby) });
        assert!(!has_succession(&demoted, false));
        assert!(has_succession(&demoted, true));
    }
}
