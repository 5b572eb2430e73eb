//! The copy of the cluster's configuration that a log keeps (invariant 11).

use bytes::Bytes;
use plinth_system_config::{Recorded, SERVED_LEVEL, encode_stored};

use crate::refusal::Refusal;

#[derive(Debug)]
pub(crate) struct KeptConfig {
    recorded: Option<Recorded>,
    /// Why the configuration on disk is unreadable, until another one replaces it.
    damage: Option<String>,
}

impl KeptConfig {
    pub(crate) const fn new(recorded: Option<Recorded>, damage: Option<String>) -> KeptConfig {
        KeptConfig { recorded, damage }
    }

    pub(crate) const fn recorded(&self) -> Option<&Recorded> {
        self.recorded.as_ref()
    }

    pub(crate) fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    /// Replaces the configuration, unless the kept one is newer. Returns its stored form.
    pub(crate) fn replace(&mut self, recorded: Recorded) -> Result<Bytes, Refusal> {
        // No epoch commits before its logs keep its configuration, so this keeps it from serving.
        if recorded.config.format_level < SERVED_LEVEL {
            return Err(Refusal::OldLevel(recorded.config.format_level));
        }
        if let Some(kept) = &self.recorded
            && recorded.stamp() < kept.stamp()
        {
            return Err(Refusal::OlderConfig { kept: kept.stamp().to_string() });
        }

        let bytes =
            encode_stored(&recorded).map_err(|error| Refusal::BadConfig(error.to_string()))?;
        (self.recorded, self.damage) = (Some(recorded), None);
        Ok(bytes)
    }
}
