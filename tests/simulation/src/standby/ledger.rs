//! The model: the commits of both clusters, and the state after each. It uses neither the backup nor the feed. No I/O.
//!
//! Every commit writes its number to the key [`HEAD`], on the condition that the key still has the commit that the writer has
//! read. The commits therefore form a tree, which forks only at a forced promotion, and the head of any state names the commit
//! whose rows it must have. The head's version also settles a commit whose response was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::gateway::{Change, Clearing, Item, Page, RangeClearing, Setting};
use plinth_types::{Key, LeaseId, Row, Version};

use crate::backup::states::{Rows, State};

pub(super) const HEAD: &str = "head";
/// The number of the empty state before the first commit.
pub(super) const ROOT: usize = 0;
/// Longer values are left out of messages.
const SHOWN_BYTES: u32 = 32;

#[derive(Default)]
struct Commit {
    parent: usize,
    children: Vec<usize>,
    changes: Vec<Change>,
    /// Present once the commit is known to have taken effect. Leased keys stay in it after they have expired.
    state: Option<State>,
    /// The error that promised that the commit had no effect.
    refusal: Option<String>,
}

/// The lease of one key.
struct KeyLease {
    id: LeaseId,
    earliest_end: Duration,
}

pub(super) struct Promotion {
    /// The last version of the replaced primary that the new one has.
    pub(super) point: Version,
    /// The first version of the new primary.
    pub(super) completed: Version,
    pub(super) is_forced: bool,
    /// The earliest time at which the grace period for leases can end.
    pub(super) grace_end: Duration,
    /// The leased keys with which the new primary has begun.
    pub(super) leased_keys: BTreeSet<Key>,
}

impl Promotion {
    /// Returns true for a version of the replaced primary that the new one lacks.
    fn skips(&self, version: Version) -> bool {
        self.point < version && version < self.completed
    }
}

/// A state that was served. Commits that are settled later can still show that it had the wrong head.
struct Sighting {
    source: String,
    at: Duration,
    version: Version,
    head: usize,
}

pub(super) struct Ledger {
    commits: Vec<Commit>,
    acknowledged: u64,
    leases: BTreeMap<Key, KeyLease>,
    promotions: Vec<Promotion>,
    sightings: Vec<Sighting>,
}

impl Ledger {
    pub(super) fn new() -> Ledger {
        let empty = State { version: Version::ZERO, rows: Rows::new() };
        Ledger {
            commits: vec![Commit { state: Some(empty), ..Commit::default() }],
            acknowledged: 0,
            leases: BTreeMap::new(),
            promotions: Vec::new(),
            sightings: Vec::new(),
        }
    }

    pub(super) const fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub(super) const fn checked_states(&self) -> u64 {
        self.sightings.len() as u64
    }

    /// Returns the number of a new commit, which must have its changes before it is sent.
    pub(super) fn begin(&mut self, parent: usize) -> usize {
        let number = self.commits.len();
        self.commits[parent].children.push(number);
        self.commits.push(Commit { parent, ..Commit::default() });
        number
    }

    /// Records the changes of a commit, and returns them with that of the head.
    pub(super) fn propose(&mut self, number: usize, mut changes: Vec<Change>) -> Vec<Change> {
        changes.push(Change::Set(Setting::new(HEAD.into(), number.to_string().as_str().into())));
        self.commits[number].changes.clone_from(&changes);
        changes
    }

    pub(super) fn acknowledge(&mut self, number: usize, version: Version) -> anyhow::Result<()> {
        self.acknowledged += 1;
        self.settle(number, version)
    }

    pub(super) fn refuse(&mut self, number: usize, error: String) {
        self.commits[number].refusal = Some(error);
    }

    /// Records the lease of a key that is written only once.
    pub(super) fn lease(&mut self, key: Key, id: LeaseId, earliest_end: Duration) {
        self.leases.insert(key, KeyLease { id, earliest_end });
    }

    pub(super) fn promote(&mut self, promotion: Promotion) {
        self.promotions.push(promotion);
    }

    /// Records the leased keys with which the last promoted cluster has begun.
    pub(super) fn hold_leases(&mut self, keys: BTreeSet<Key>) {
        if let Some(promotion) = self.promotions.last_mut() {
            promotion.leased_keys = keys;
        }
    }

    /// Converts a gateway's listing, which has only the hashes of leases.
    pub(super) fn listed_state(&self, page: Page) -> State {
        let row = |Item { key, value, fields }: Item| {
            let row = Row {
                created: fields.create_version,
                count: fields.change_count.unwrap_or(0),
                lease: fields.lease_hash.and(self.leases.get(&key)).map(|lease| lease.id),
                ..Row::new(value, fields.mod_version)
            };
            (key, row)
        };
        State { version: page.version, rows: page.items.into_iter().map(row).collect() }
    }

    /// Returns the number and version of the last commit that the rows claim to have.
    pub(super) fn head(&mut self, rows: &Rows) -> anyhow::Result<(usize, Version)> {
        let Some(row) = rows.get(&Key::from(HEAD)) else { return Ok((ROOT, Version::ZERO)) };
        let number: usize = std::str::from_utf8(row.value.as_bytes())?.parse()?;
        let version = row.changed.context("the head has no version")?;
        self.settle(number, version)?;
        Ok((number, version))
    }

    /// Records that a commit has taken effect, and computes the state after it.
    fn settle(&mut self, number: usize, version: Version) -> anyhow::Result<()> {
        let commit = self.commits.get(number).with_context(|| format!("no commit is {number}"))?;
        if let Some(State { version: known, .. }) = &commit.state {
            ensure!(*known == version, "commit {number} has the versions {known} and {version}");
            return Ok(());
        }

        let mut rows = self.state(commit.parent)?.rows.clone();
        for change in &commit.changes {
            match change {
                Change::Set(Setting { key, value, lease, .. }) => {
                    let row = Row::replacing(rows.get(key), value.clone(), version, *lease);
                    rows.insert(key.clone(), row);
                }
                Change::Clear(Clearing { key }) => drop(rows.remove(key)),
                Change::ClearRange(RangeClearing { from, to }) => {
                    rows.retain(|key, _| key < from || key >= to);
                }
                other => bail!("the model lacks {other:?}"),
            }
        }
        self.commits[number].state = Some(State { version, rows });
        Ok(())
    }

    fn state(&self, number: usize) -> anyhow::Result<&State> {
        self.commits[number].state.as_ref().with_context(|| format!("commit {number} is unsettled"))
    }

    /// Returns the numbers and versions of the commits that are known to have taken effect.
    fn settled(&self) -> impl Iterator<Item = (usize, Version)> {
        let numbered = self.commits.iter().enumerate();
        numbered.filter_map(|(number, commit)| Some((number, commit.state.as_ref()?.version)))
    }

    /// Checks that the users' rows are those after the commit that their head names. The state was read before `now`.
    pub(super) fn check_state(
        &mut self,
        source: &str,
        state: &State,
        now: Duration,
    ) -> anyhow::Result<()> {
        let (head, committed) = self.head(&state.rows)?;
        ensure!(committed <= state.version, "it has commit {head} of version {committed}");

        let mut expected = self.state(head)?.rows.clone();
        let may_have_expired =
            |key: &Key| self.leases.get(key).is_some_and(|it| it.earliest_end <= now);
        expected.retain(|key, _| state.rows.contains_key(key) || !may_have_expired(key));
        if let Some(difference) = difference(&expected, &state.rows, |key| !key.is_system()) {
            bail!("after commit {head} of version {committed}, {difference}");
        }

        let source = source.to_owned();
        self.sightings.push(Sighting { source, at: now, version: state.version, head });
        Ok(())
    }

    /// Checks that no lease has ended during the grace period of a promotion.
    pub(super) fn check_grace(&self, state: &State, now: Duration) -> anyhow::Result<()> {
        let is_holding = |it: &&Promotion| it.completed <= state.version && now < it.grace_end;
        for Promotion { leased_keys, grace_end, .. } in self.promotions.iter().filter(is_holding) {
            if let Some(key) = leased_keys.iter().find(|key| !state.rows.contains_key(*key)) {
                bail!("{key} has expired, although the grace period lasts until {grace_end:?}");
            }
        }
        Ok(())
    }

    /// Checks that the last promotion has begun above `newest`, the highest version that the replaced primary has served.
    pub(super) fn check_versions(&self, newest: Version) -> anyhow::Result<()> {
        let Some(last) = self.promotions.last() else { return Ok(()) };
        let (completed, newest) = (last.completed, newest.max(last.point));
        ensure!(
            completed > newest,
            "the new primary begins at {completed}, but clients saw {newest}"
        );
        Ok(())
    }

    /// Checks that no planned switch has lost a commit.
    pub(super) fn check_switches(&self) -> anyhow::Result<()> {
        for switch in self.promotions.iter().filter(|it| !it.is_forced) {
            let lost: Vec<_> = self.settled().filter(|(_, at)| switch.skips(*at)).collect();
            ensure!(
                lost.is_empty(),
                "the planned switch at version {} has lost these commits: {lost:?}",
                switch.point
            );
        }
        Ok(())
    }

    /// Checks that each state had the last commit up to its version, and that no refused commit has taken effect. Every
    /// promotion that has ended must be recorded by now.
    pub(super) fn check_history(&self) -> anyhow::Result<()> {
        for (number, version) in self.settled() {
            if let Some(error) = &self.commits[number].refusal {
                bail!("commit {number} has version {version}, but was refused: {error}");
            }
        }

        for Sighting { source, at, version, head } in &self.sightings {
            let belongs = |number: usize| {
                self.commits[number].state.as_ref().is_some_and(|commit| {
                    let has_lost =
                        |it: &Promotion| it.skips(commit.version) && it.completed <= *version;
                    commit.version <= *version && !self.promotions.iter().any(has_lost)
                })
            };
            ensure!(belongs(*head), "at {at:?}, {source} had the lost commit {head} at {version}");
            if let Some(next) = self.commits[*head].children.iter().find(|next| belongs(**next)) {
                let committed = self.state(*next)?.version;
                bail!(
                    "at {at:?}, {source} lacked commit {next} of version {committed} at {version}"
                );
            }
        }
        Ok(())
    }
}

/// Describes the first of the compared keys whose rows differ in any field.
pub(super) fn difference(
    expected: &Rows,
    found: &Rows,
    is_compared: impl Fn(&Key) -> bool,
) -> Option<String> {
    let mut keys = expected.keys().chain(found.keys());
    let key = keys.find(|key| is_compared(key) && expected.get(*key) != found.get(*key))?;
    let show = |rows: &Rows| rows.get(key).map(|row| row.clone().limited(SHOWN_BYTES));
    Some(format!("{key} should be {:?}, but is {:?}", show(expected), show(found)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds an acknowledged commit, and returns its number.
    fn commit(ledger: &mut Ledger, parent: usize, version: u64) -> usize {
        let number = ledger.begin(parent);
        ledger.propose(number, vec![Change::Set(Setting::new("key".into(), "value".into()))]);
        ledger.acknowledge(number, Version(version)).unwrap();
        number
    }

    /// Returns a ledger whose commit 2 is lost in a promotion, and whose commit 3 is the new primary's.
    fn forked(is_forced: bool) -> Ledger {
        let mut ledger = Ledger::new();
        let kept = commit(&mut ledger, ROOT, 10);
        commit(&mut ledger, kept, 20);
        ledger.promote(Promotion {
            point: Version(15),
            completed: Version(100),
            is_forced,
            grace_end: Duration::ZERO,
            leased_keys: BTreeSet::new(),
        });
        commit(&mut ledger, kept, 110);
        ledger
    }

    #[test]
    fn a_state_must_have_the_last_commit_of_its_own_primary() {
        let accepts = |head: usize, version: u64| {
            let mut ledger = forked(true);
            let rows = ledger.state(head).unwrap().rows.clone();
            let state = State { version: Version(version), rows };
            ledger.check_state("a test", &state, Duration::ZERO).is_ok()
                && ledger.check_history().is_ok()
        };

        for (version, head) in [(5, ROOT), (15, 1), (20, 2), (100, 1), (110, 3)] {
            let accepted: Vec<usize> = (0..4).filter(|it| accepts(*it, version)).collect();
            assert_eq!(accepted, [head], "at version {version}");
        }
    }

    #[test]
    fn only_a_forced_promotion_may_lose_a_commit() {
        assert!(forked(true).check_switches().is_ok());
        assert!(forked(false).check_switches().is_err());
    }

    #[test]
    fn a_leased_key_may_be_absent_only_after_its_ttl_and_the_grace_period() {
        let (mut ledger, key, seconds) = (forked(true), Key::from("key"), Duration::from_secs);
        ledger.lease(key.clone(), LeaseId(1), seconds(2));
        ledger.promotions[0].grace_end = seconds(5);
        ledger.hold_leases([key.clone()].into());
        let mut state = ledger.state(3).unwrap().clone();
        state.rows.remove(&key);

        assert!(ledger.check_state("a test", &state, seconds(1)).is_err());
        assert!(ledger.check_state("a test", &state, seconds(2)).is_ok());
        assert!(ledger.check_grace(&state, seconds(4)).is_err());
        assert!(ledger.check_grace(&state, seconds(5)).is_ok());
    }
}
