//! The director's orders that are in force: the latest assignment, and the fence against earlier directors.

use plinth_api::EpochFence;
use plinth_api::commit_proxy::LogPeer;
use plinth_api::storage::{Assignment, HistoryLimits, TagAssignment};
use plinth_types::{ConfigVersion, Epoch, Incarnation};

use crate::refusal::Refusal;

pub(crate) struct Orders {
    /// `None` until this process is first assigned.
    assignment: Option<Assignment>,
    /// The number of assignments accepted. One epoch can have several.
    session: u64,
    fence: EpochFence,
    /// The newest epoch found on disk or named by a director. Earlier ones are over.
    newest_epoch: Epoch,
}

impl Orders {
    pub(super) fn new(newest_epoch: Epoch) -> Orders {
        Orders { assignment: None, session: 0, fence: EpochFence::default(), newest_epoch }
    }

    /// Refuses a request unless it belongs to the assigned epoch.
    pub(crate) fn serves(&self, epoch: Epoch) -> Result<(), Refusal> {
        Ok(self.fence.serves(epoch)?)
    }

    /// Refuses an order of a superseded director. An order may arrive before its epoch's assignment.
    pub(crate) fn check_director(
        &self,
        epoch: Epoch,
        director: Incarnation,
    ) -> Result<(), Refusal> {
        self.check_not_over(epoch)?;
        if epoch <= self.epoch() {
            self.fence.holds(epoch, director)?;
        }
        Ok(())
    }

    fn check_not_over(&self, asked: Epoch) -> Result<(), Refusal> {
        let seen = self.newest_epoch;
        if asked < seen { Err(Refusal::Over { asked, seen }) } else { Ok(()) }
    }

    pub(super) fn newest_epoch(&self) -> Epoch {
        self.newest_epoch
    }

    pub(super) fn observe_epoch(&mut self, epoch: Epoch) {
        self.newest_epoch = self.newest_epoch.max(epoch);
    }

    /// Returns the fence as it would be after an assignment, unless the assignment's director is superseded.
    pub(super) fn fence_for(&self, assignment: &Assignment) -> Result<EpochFence, Refusal> {
        self.check_not_over(assignment.epoch)?;
        let mut fence = self.fence;

        // A salvage never comes from the epoch's own director.
        if !(assignment.is_salvage && assignment.epoch == self.epoch()) {
            fence.take(assignment.epoch, assignment.director)?;
        }
        Ok(fence)
    }

    /// Refuses an assignment that was overtaken in the network, or that contradicts itself.
    pub(super) fn validate(&self, assignment: &Assignment) -> Result<(), Refusal> {
        let Assignment { epoch, generation, config_version, tags, logs, is_salvage, .. } =
            assignment;
        let has_no_log = |it: &&TagAssignment| !logs.iter().any(|log| log.tags.contains(&it.tag));
        let is_late = *epoch == self.epoch() && *config_version < self.config_version();

        // A salvage has the recorded configuration. An interrupted recovery may have assigned the next one.
        let detail = if is_late && !is_salvage {
            format!("it belongs to configuration {config_version}, and comes late")
        } else if generation.epoch != *epoch {
            format!("its generation belongs to epoch {}", generation.epoch)
        } else if generation.first_version <= generation.recovery_version {
            "its first version is not above its recovery version".to_owned()
        } else if let Some(it) = tags.iter().find(has_no_log).filter(|_| !is_salvage) {
            format!("no log holds tag {}", it.tag)
        } else {
            return Ok(());
        };
        Err(Refusal::Assignment(detail))
    }

    pub(super) fn accept(&mut self, assignment: Assignment, fence: EpochFence) {
        debug_assert!(self.newest_epoch <= assignment.epoch, "accepted an epoch that is over");
        (self.fence, self.newest_epoch) = (fence, assignment.epoch);
        self.assignment = Some(assignment);
        self.session += 1;
    }

    pub(super) fn assignment(&self) -> Option<&Assignment> {
        self.assignment.as_ref()
    }

    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.fence.epoch()
    }

    pub(crate) fn config_version(&self) -> ConfigVersion {
        self.assignment().map(|it| it.config_version).unwrap_or_default()
    }

    /// Returns every assigned tag, including those that this storage cannot follow.
    pub(crate) fn tags(&self) -> &[TagAssignment] {
        self.assignment().map_or(&[], |it| &it.tags)
    }

    pub(crate) fn logs(&self) -> &[LogPeer] {
        self.assignment().map_or(&[], |it| &it.logs)
    }

    /// Returns true if the epoch commits on a majority of the logs.
    pub(crate) fn logs_may_lag(&self) -> bool {
        self.assignment().is_some_and(|it| it.majority)
    }

    /// Returns true if the epoch is over, and only the commits in its remaining logs are to be saved.
    pub(super) fn is_salvage(&self) -> bool {
        self.assignment().is_some_and(|it| it.is_salvage)
    }

    pub(crate) fn history(&self) -> HistoryLimits {
        self.assignment().map(|it| it.history).unwrap_or_default()
    }

    /// Returns the number of versions for which a transaction can read.
    pub(crate) fn window_versions(&self) -> u64 {
        self.assignment().map_or(0, |it| it.window_versions)
    }
}
