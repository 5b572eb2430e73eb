//! A storage that responds to every request, but pulls nothing from the logs.

use std::time::Duration;

use plinth_simulation::When;
use plinth_types::{ServiceKind, ServiceRef};

use super::{Kind, Nemesis, Undo};
use crate::invariants::watches_do_not_stall::DELIVERY;

const STANDS_STILL: &str = "storage.stands_still";
/// A watcher that waits for the stall to end must miss its deadline, even if the next commit is late.
const STALL: Duration = DELIVERY.saturating_add(Duration::from_secs(2));

impl Nemesis {
    /// Stalls one of the storages among `services`. A stall prolongs the run, so each run has at most one.
    pub(super) fn stall_storage(
        &mut self,
        services: &[ServiceRef],
        now: Duration,
    ) -> Option<String> {
        if self.counts.contains_key(Kind::StalledStorage.name()) {
            return None;
        }
        let storages =
            Vec::from_iter(services.iter().filter(|it| it.kind() == ServiceKind::Storage));
        let storage = *self.one_of(&storages)?;

        self.world.faults().switch_on_at(&storage.to_string(), STANDS_STILL, When::Always);
        self.undo.push((now + STALL, Undo::Point(STANDS_STILL, storage.clone())));
        // The check counts only the time during which reads succeed, which frequent faults would keep short.
        self.quiet_until = now + STALL * u32::from(self.random.next_u64().is_multiple_of(2));
        Some(format!("{storage} stands still, for {} ms", STALL.as_millis()))
    }

    /// Returns true if healing the cluster now would cut a stall short.
    #[must_use]
    pub fn is_stalling(&self) -> bool {
        self.undo.iter().any(|(_, undo)| matches!(undo, Undo::Point(STANDS_STILL, _)))
    }
}
