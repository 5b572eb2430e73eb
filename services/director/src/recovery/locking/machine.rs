//! Which logs are locked, and whether they are enough. Pure: answers and times in, a verdict out.
//!
//! A recovery must lock so many of each tag's logs that one of them has every acknowledged commit, and that the rest cannot
//! acknowledge another. The number comes from the layout that was in force, never from how many logs are desired now. A log
//! counts only with the directory that the layout names, and only if it has joined the layout's epoch.
//!
//! | the layout waited for | locks of each tag | recovery version | a log that ends below a known commit |
//! |---|---|---|---|
//! | all logs | one | the lowest end | is *damaged*: it was wiped, cut short or rolled back, and counts as missing |
//! | a majority | all but a minority | the lowest of the tags' highest ends | is behind, and counts |
//!
//! A log with a *torn end* has dropped a damaged end that nothing vouches for, as a power cut leaves it. It may
//! lack the last batches that it acknowledged.
//!
//! - If the layout waited for all logs, the others have those batches, so the log counts only if it reaches as far as they do.
//!   If all holders of a tag are torn, the one that reaches furthest has every batch that any of them has kept.
//! - With the majority, a shortened log looks like one that is behind. If the locks suffice only with a torn or restarted log,
//!   the recovery therefore waits a while for the remaining ones, even for suspects. The highest end then covers the loss.
//!
//! A storage's known committed version counts like a log's. If the locks suffice only with a torn or restarted log, the recovery
//! waits to hear a majority of the config team, which it cannot finish without anyway.
//!
//! A log counts for the tags that it says it holds, not for all that the layout gives it. An epoch that
//! died before it recorded a layout may have given it others, and it dropped what it had then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::log::LockAnswer;
use plinth_system_config::Recorded;
use plinth_types::{Epoch, Pid, ServiceRef, StoreId, Tag, Version};

use crate::epoch::log_plan::LockedLog;

/// How long to wait for the other logs once there are enough. Times count from the appointment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Patience {
    /// From when there are enough.
    pub(crate) grace: Duration,
    /// Not before then: a cluster that has just been started as a whole gets time to come up.
    pub(crate) not_before: Duration,
    /// The grace where some tag is only on logs with a torn end: one that is still to come may have more.
    pub(crate) torn: Duration,
}

impl Patience {
    /// `group_age` is how long the coordinators' group had been up at the appointment.
    pub(crate) fn new(recorded: &Recorded, group_age: Duration) -> Patience {
        let parameters = &recorded.config.parameters;
        Patience {
            grace: Duration::from_millis(parameters.rejoin_grace_ms),
            not_before: Duration::from_millis(parameters.start_grace_ms).saturating_sub(group_age),
            torn: Duration::from_millis(parameters.start_grace_ms.max(parameters.rejoin_grace_ms)),
        }
    }
}

/// The progress of locking one log.
#[derive(Clone, Debug)]
enum LockState {
    /// It may still answer.
    Awaited,
    /// It can't be had: its foreman or itself says so.
    Lost(String),
    /// It is locked.
    Answered(Pid, Box<LockAnswer>),
}

/// A log of the layout.
#[derive(Clone, Debug)]
struct Member {
    service: ServiceRef,
    tags: Vec<Tag>,
    state: LockState,
}

/// The newest commit that a storage knows of.
#[derive(Clone, Debug)]
pub(crate) struct Testimony {
    pub(crate) storage: ServiceRef,
    /// The newest epoch that the storage has joined.
    pub(crate) epoch: Epoch,
    pub(crate) version: Version,
}

/// The decision on the locks so far.
#[derive(Clone, Debug)]
pub(crate) enum Verdict {
    /// Some tag has too few undamaged holders: not before another log answers, however long it takes.
    NotEnough { lacking: String },
    /// Enough; until then others may still join.
    Grace { until: Duration },
    /// Enough, and no use in waiting.
    Enough,
    /// A log keeps a newer configuration than the one at hand, whose layout is therefore stale.
    Newer(Box<Recorded>),
}

/// Returns the recovery version that these locked logs of a layout support, or `None` if there are none.
pub(crate) fn recovery_version(is_majority: bool, logs: &[LockedLog]) -> Option<Version> {
    // An acknowledged commit is on every log, so the shortest has it.
    if !is_majority {
        return logs.iter().map(|log| log.answer.end).min();
    }

    // With the majority, it is on at least one locked log of each tag, so each tag's longest has it. A later batch cannot be
    // kept, because some tag lacks its part.
    let mut highest: BTreeMap<Tag, Version> = BTreeMap::new();
    for log in logs {
        for tag in &log.tags {
            let end = highest.entry(*tag).or_default();
            *end = log.answer.end.max(*end);
        }
    }
    highest.into_values().min()
}

/// The logs of a layout while they are being locked.
pub(crate) struct LockSet<'a> {
    recorded: &'a Recorded,
    members: BTreeMap<StoreId, Member>,
    /// For each tag, how many of its logs must be locked.
    pub(super) locks_needed: BTreeMap<Tag, usize>,
    suspects: &'a BTreeSet<ServiceRef>,
    patience: Patience,
    /// The time since which the locks have sufficed. The grace for the other logs counts from there.
    enough_since: Option<Duration>,
    testimonies: BTreeMap<StoreId, Testimony>,
    /// The storages that have not responded, but are running or starting.
    expected_storages: BTreeSet<StoreId>,
}

impl<'a> LockSet<'a> {
    /// Creates the set before any log has responded. The recovery waits for `suspects` only if it must.
    pub(crate) fn new(
        recorded: &'a Recorded,
        suspects: &'a BTreeSet<ServiceRef>,
        patience: Patience,
    ) -> LockSet<'a> {
        let layout = &recorded.config.layout;
        let mut members = BTreeMap::new();
        for log in &layout.logs {
            let service = log.service.clone();
            let tags = log.tags.clone();
            members.insert(log.store, Member { service, tags, state: LockState::Awaited });
        }

        // The shard map omits a retired tag, but the logs keep its data for as long as it has a team.
        let tags = layout.storage_teams.iter().map(|team| team.tag).chain(recorded.shards.tags());
        let locks_needed = tags.map(|tag| (tag, layout.locks_needed(tag))).collect();

        LockSet {
            recorded,
            members,
            locks_needed,
            suspects,
            patience,
            enough_since: None,
            testimonies: BTreeMap::new(),
            expected_storages: BTreeSet::new(),
        }
    }

    /// The logs that have not answered, by the directory that the layout names.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = (StoreId, &ServiceRef)> {
        self.members
            .iter()
            .filter(|(_, member)| !matches!(member.state, LockState::Answered(..)))
            .map(|(store, member)| (*store, &member.service))
    }

    /// The log that the layout knows by this directory has answered a lock.
    pub(crate) fn answered(&mut self, store: StoreId, pid: Pid, answer: LockAnswer) {
        if let Some(member) = self.members.get_mut(&store) {
            member.state = LockState::Answered(pid, Box::new(answer));
        }
    }

    /// Records why a log is lost, or with `None` that it may still respond. A log that has responded stays locked.
    pub(crate) fn hope(&mut self, store: StoreId, lost: Option<String>) {
        if let Some(member) = self.members.get_mut(&store)
            && !matches!(member.state, LockState::Answered(..))
        {
            member.state = match lost {
                Some(reason) => LockState::Lost(reason),
                None => LockState::Awaited,
            };
        }
    }

    /// Returns true if a log has been down or has found its end torn, or if an interrupted recovery has cleared those marks.
    fn may_have_lost(&self, answer: &LockAnswer) -> bool {
        answer.restarted || answer.torn_end || self.may_be_newer(answer)
    }

    /// Returns true if a locked log may have lost synced writes, so that the storages should be asked.
    pub(crate) fn wants_testimony(&self) -> bool {
        self.answers().any(|(_, _, _, answer)| self.may_have_lost(answer))
    }

    pub(crate) fn has_heard(&self, storage: StoreId) -> bool {
        self.testimonies.contains_key(&storage)
    }

    pub(crate) fn heard(&mut self, storage: StoreId, testimony: Testimony) {
        self.testimonies.insert(storage, testimony);
    }

    /// Records the storages that may still respond.
    pub(crate) fn expect_storages(&mut self, storages: BTreeSet<StoreId>) {
        self.expected_storages = storages;
    }

    /// Returns the highest version that a storage knows to be committed in the layout's history.
    fn newest_testimony(&self) -> Option<&Testimony> {
        // Once the layout's epoch has committed, it is too late for anything that its own recovery has discarded.
        let layout = &self.recorded.config.layout;
        let has_committed =
            self.answers().any(|(_, _, _, answer)| answer.end >= layout.first_version);

        let testimonies = self.testimonies.values();
        let valid =
            testimonies.filter(|testimony| !has_committed || testimony.epoch >= layout.epoch);
        valid.max_by_key(|testimony| testimony.version)
    }

    /// Returns the newest testimony if the locked logs do not reach it.
    pub(crate) fn unreached_testimony(&self) -> Option<&Testimony> {
        let reached = recovery_version(self.is_majority(), &self.locked());
        let reached = reached.unwrap_or(self.recorded.config.layout.recovery_version);
        self.newest_testimony().filter(|testimony| testimony.version > reached)
    }

    /// Returns the locked logs of the layout's history that do not know `version` to be committed.
    pub(crate) fn unaware_of(&self, version: Version) -> Vec<(StoreId, &ServiceRef)> {
        let mut logs = Vec::new();
        for (store, member, _, answer) in self.answers() {
            if self.has_joined(answer) && answer.known_committed < version {
                logs.push((store, &member.service));
            }
        }
        logs
    }

    /// Returns true if the locks rest on a log that may have lost writes, and a majority of the config team is yet to be heard.
    fn awaits_testimony(&self) -> bool {
        let team = self.recorded.config.layout.config_team();
        let heard = team.iter().filter(|member| self.has_heard(member.store)).count();
        let has_heard_majority = 2 * heard > team.len();
        let may_hear_more =
            team.iter().any(|member| self.expected_storages.contains(&member.store));

        !has_heard_majority && may_hear_more && !self.suffices(|answer| !self.may_have_lost(answer))
    }

    /// Every answer of a directory that is the layout's, with the directory. Another directory's
    /// answer says nothing, not even by what it knows to be committed.
    fn answers(&self) -> impl Iterator<Item = (StoreId, &Member, &Pid, &LockAnswer)> {
        self.members.iter().filter_map(|(store, member)| match &member.state {
            LockState::Answered(pid, answer) if answer.store == *store => {
                Some((*store, member, pid, &**answer))
            }
            LockState::Answered(..) | LockState::Awaited | LockState::Lost(_) => None,
        })
    }

    fn is_majority(&self) -> bool {
        self.recorded.config.layout.majority
    }

    /// No recovery version is below this: what any log or storage of the layout knows to be committed, and
    /// the version that the layout's epoch began from.
    fn least_end(&self) -> Version {
        let known = self.answers().map(|(_, _, _, answer)| answer.known_committed);
        let known = known.chain(self.newest_testimony().map(|testimony| testimony.version));
        known.fold(self.recorded.config.layout.recovery_version, Version::max)
    }

    /// Returns the reason why a locked log must not count, if there is one.
    fn damage(&self, store: StoreId, answer: &LockAnswer) -> Option<String> {
        let least = self.least_end();
        if answer.store != store {
            Some(format!("it has directory {} instead of {store}", answer.store))
        } else if answer.end < least && !self.is_majority() {
            Some(format!("it ends at {}, below the committed version {least}", answer.end))
        } else if !self.has_joined(answer) {
            Some("it does not know the layout's epoch".to_owned())
        } else if answer.config_damaged && self.may_be_newer(answer) {
            Some("it may keep a newer configuration, which can't be read".to_owned())
        } else {
            None
        }
    }

    /// The logs that have answered and are not damaged.
    fn undamaged(&self) -> impl Iterator<Item = (&Member, &Pid, &LockAnswer)> {
        self.answers()
            .filter(|(store, _, _, answer)| self.damage(*store, answer).is_none())
            .map(|(_, member, pid, answer)| (member, pid, answer))
    }

    /// The tags that are only on logs with a torn end, each with how far the furthest of them reaches.
    fn torn_tags(&self) -> BTreeMap<Tag, Version> {
        let (torn, whole): (Vec<_>, Vec<_>) =
            self.undamaged().partition(|(_, _, answer)| answer.torn_end);

        let mut ends = BTreeMap::new();
        for (member, _, answer) in torn {
            for tag in self.held(member, answer) {
                let end: &mut Version = ends.entry(tag).or_default();
                *end = answer.end.max(*end);
            }
        }

        for (member, _, answer) in whole {
            for tag in self.held(member, answer) {
                ends.remove(&tag);
            }
        }
        ends
    }

    /// How far a log with a torn end has to reach, so that it counts.
    fn least_torn_end(&self) -> Version {
        let whole = self.undamaged().filter(|(_, _, answer)| !answer.torn_end);
        let whole = whole.map(|(_, _, answer)| answer.end).min();
        let torn = self.torn_tags().into_values().min();
        whole.into_iter().chain(torn).min().unwrap_or_default()
    }

    /// Returns true if a log has joined the layout's epoch or a later one, and so holds a prefix of its history (invariant 17).
    fn has_joined(&self, answer: &LockAnswer) -> bool {
        matches!(answer.generation, Some(last) if last.epoch >= self.recorded.config.layout.epoch)
    }

    /// Whether the configuration that a log keeps may be newer than the one at hand, for all that its
    /// other records tell: it has taken up a later epoch than the layout's.
    fn may_be_newer(&self, answer: &LockAnswer) -> bool {
        matches!(answer.generation, Some(last) if last.epoch > self.recorded.config.layout.epoch)
    }

    /// Which of a member's tags a log holds.
    fn held(&self, member: &Member, answer: &LockAnswer) -> Vec<Tag> {
        let holds = |tag: &&Tag| answer.tags.iter().any(|extent| extent.tag == **tag);
        member.tags.iter().filter(holds).copied().collect()
    }

    /// The locked logs that count, in the order of their directories.
    pub(crate) fn locked(&self) -> Vec<LockedLog> {
        // If the lowest end decides, a torn log must not pull it down. With the majority, the highest end does.
        let least = if self.is_majority() { Version::ZERO } else { self.least_torn_end() };
        self.undamaged()
            .filter(|(_, _, answer)| !answer.torn_end || answer.end >= least)
            .map(|(member, pid, answer)| LockedLog {
                service: member.service.clone(),
                pid: pid.clone(),
                tags: self.held(member, answer),
                answer: answer.clone(),
            })
            .collect()
    }

    /// The undamaged logs that count as missing because their end is torn and others reach further.
    pub(crate) fn torn_off(&self) -> Vec<ServiceRef> {
        let locked = self.locked();
        let counts =
            |answer: &LockAnswer| locked.iter().any(|log| log.answer.store == answer.store);
        let torn = self.undamaged().filter(|(_, _, answer)| !counts(answer));
        torn.map(|(member, _, _)| member.service.clone()).collect()
    }

    /// The logs that have answered and don't count, with what is wrong with them.
    pub(crate) fn damaged(&self) -> Vec<(ServiceRef, StoreId, String)> {
        let mut damaged = Vec::new();
        for (store, member) in &self.members {
            if let LockState::Answered(_, answer) = &member.state
                && let Some(damage) = self.damage(*store, answer)
            {
                damaged.push((member.service.clone(), *store, damage));
            }
        }
        damaged
    }

    /// Returns true if the locked logs that `counts` accepts would be enough by themselves.
    fn suffices(&self, counts: impl Fn(&LockAnswer) -> bool) -> bool {
        self.missing_tags(counts).is_empty()
    }

    /// Returns the tags that have too few holders among the locked logs that `counts` accepts.
    fn missing_tags(&self, counts: impl Fn(&LockAnswer) -> bool) -> BTreeSet<Tag> {
        let locked = self.locked();

        // How many logs hold each tag, and whether one of them has everything that is known to be committed.
        let least = self.least_end();
        let mut holders: BTreeMap<Tag, (usize, bool)> = BTreeMap::new();
        for log in locked.iter().filter(|log| counts(&log.answer)) {
            for tag in &log.tags {
                let (count, is_reached) = holders.entry(*tag).or_default();
                *count += 1;
                *is_reached |= log.answer.end >= least || !self.is_majority();
            }
        }

        let mut missing = BTreeSet::new();
        for (tag, needed) in &self.locks_needed {
            let (count, is_reached) = holders.get(tag).copied().unwrap_or_default();
            if count < *needed || !is_reached {
                missing.insert(*tag);
            }
        }
        missing
    }

    /// Returns the newest configuration that a log keeps, if it is newer than the one at hand.
    fn newer(&self) -> Option<Box<Recorded>> {
        self.answers()
            .filter_map(|(_, _, _, answer)| answer.config.as_ref())
            .filter(|kept| kept.config.cluster_id == self.recorded.config.cluster_id)
            .max_by_key(|kept| kept.stamp())
            .filter(|kept| kept.stamp() > self.recorded.stamp())
            .map(|kept| Box::new(kept.clone()))
    }

    /// Decides whether the recovery may continue, `now` after the appointment.
    pub(crate) fn judge(&mut self, now: Duration) -> Verdict {
        // The coordinators may have been rolled back. Locks on the logs of a stale layout would not stop the newer epoch.
        if let Some(newer) = self.newer() {
            return Verdict::Newer(newer);
        }

        // Without enough locks of every tag, an acknowledged commit may be only on the missing logs. No timeout changes that.
        let missing = self.missing_tags(|_| true);
        if !missing.is_empty() {
            // A log that has just answered may show an earlier one to be damaged.
            self.enough_since = None;
            return Verdict::NotEnough { lacking: self.lacking(&missing) };
        }
        let since = *self.enough_since.get_or_insert(now);

        // The locks suffice, provided that no disk has lost what it had synced. A storage may know better.
        if now < since + self.patience.torn && self.awaits_testimony() {
            return Verdict::Grace { until: since + self.patience.torn };
        }

        // So may another log. If the locks rest on a torn or restarted one, even a suspect is worth waiting for.
        let is_torn = !self.suffices(|answer| !answer.torn_end);
        let is_doubtful =
            is_torn || (self.is_majority() && !self.suffices(|answer| !answer.restarted));
        let is_awaited = |member: &Member| {
            matches!(member.state, LockState::Awaited)
                && (is_doubtful || !self.suspects.contains(&member.service))
        };

        // The other logs get a grace in any case, because keeping one is cheaper than filling a replacement.
        let grace = if is_torn { self.patience.torn } else { self.patience.grace };
        let until = (since + grace).max(self.patience.not_before);
        if now < until && self.members.values().any(is_awaited) {
            Verdict::Grace { until }
        } else {
            Verdict::Enough
        }
    }

    /// Explains to an operator why the `missing` tags have too few locks.
    fn lacking(&self, missing: &BTreeSet<Tag>) -> String {
        let mut logs = Vec::new();
        for (store, member) in &self.members {
            let state = match &member.state {
                LockState::Awaited => "has not answered".to_owned(),
                LockState::Lost(reason) => format!("is lost: {reason}"),
                LockState::Answered(_, answer) => match self.damage(*store, answer) {
                    Some(damage) => format!("is damaged: {damage}"),
                    None if answer.end < self.least_end() => {
                        format!(
                            "ends at {}, below the committed version {}",
                            answer.end,
                            self.least_end()
                        )
                    }
                    None if self.held(member, answer) == member.tags => continue,
                    None => format!("holds tag {} only", list(&self.held(member, answer))),
                },
            };
            logs.push(format!("{} {state}", member.service));
        }
        if let Some(Testimony { storage, version, .. }) = self.unreached_testimony() {
            logs.push(format!("{storage} knows that version {version} is committed"));
        }

        let missing = list(missing);
        let logs = logs.join("; ");
        if self.is_majority() {
            format!("too few undamaged logs that hold tag {missing} are locked: {logs}")
        } else {
            format!("no undamaged log that holds tag {missing} is locked: {logs}")
        }
    }
}

fn list<'a>(tags: impl IntoIterator<Item = &'a Tag>) -> String {
    let tags: Vec<String> = tags.into_iter().map(ToString::to_string).collect();
    tags.join(", ")
}

#[cfg(test)]
mod tests;
