//! Compares the log with the model. Stops at the first contradiction, because later ones usually follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::gateway::{KeyCount, RangeChanges, WatchedChange};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, KeyRange, Version, Versionstamp};

use super::anomaly;
use super::log::{Call, Commit, Event, Mutation, Snapshot, Write, latest_until};
use super::state::{Lifetime, NEVER, State};
use crate::Anomaly;

/// The end of a run.
pub(super) struct End {
    /// The log has every write up to this version. Later versions are not checked.
    pub(super) version: Version,
    /// The time from which the cluster was healthy.
    pub(super) healthy: Duration,
    pub(super) lease_slack: Duration,
    /// True if every response must show the keys' fields. Only the checker's own tests omit them.
    pub(super) has_fields: bool,
}

struct Checker<'a> {
    calls: &'a [Call],
    end: &'a End,
    commits: BTreeMap<Version, (&'a Write, &'a Commit)>,
    state: State,
}

pub(super) fn check(calls: &[Call], end: &End) -> Result<(), Anomaly> {
    let mut checker =
        Checker { calls, end, commits: order(calls)?, state: State::new(end.has_fields) };
    calls.iter().try_for_each(follows_real_time)?;
    checker.replay()?;
    calls.iter().try_for_each(|call| checker.observe(call))?;
    // These only consult the bounds of leases, so they come after everything that narrows them.
    calls.iter().try_for_each(|call| checker.find_version(call))?;
    let grants =
        checker.commits.range(..=end.version).filter_map(|(_, (write, commit))| {
            match write.mutations.as_slice() {
                [Mutation::Grant(ttl) | Mutation::SetWithTtl(_, _, ttl)] => {
                    Some((commit.lease?, *ttl))
                }
                _ => None,
            }
        });
    grants.into_iter().try_for_each(|(lease, ttl)| checker.expires_on_time(lease, ttl))
}

/// Orders the committed writes. Each must have one response, however often it was sent, and its own version.
fn order(calls: &[Call]) -> Result<BTreeMap<Version, (&Write, &Commit)>, Anomaly> {
    let (mut responses, mut commits) = (BTreeMap::new(), BTreeMap::new());
    for call in calls {
        let Event::Committed(write, commit) = &call.event else { continue };
        match responses.insert(write.number, commit) {
            Some(earlier) if earlier == commit => continue,
            Some(earlier) => {
                let seen = format!("{write:?} returned {earlier:?}, and then {commit:?}");
                return Err(anomaly("idempotency", seen));
            }
            None => {}
        }
        if let Some((other, _)) = commits.insert(commit.version, (&**write, commit)) {
            let seen = format!("{other:?} and {write:?} both have version {}", commit.version);
            return Err(anomaly("shared version", seen));
        }
    }
    for (&version, (write, commit)) in &commits {
        if commit.stamp.is_some_and(|stamp| stamp != Versionstamp { version, index: 0 }) {
            return Err(anomaly("versionstamp", format!("{write:?} returned {commit:?}")));
        }
    }
    Ok(commits)
}

fn follows_real_time(call: &Call) -> Result<(), Anomaly> {
    let least = call.start.floor.plus(u64::from(!matches!(call.event, Event::Read { .. })));
    if call.strict_version().is_some_and(|version| version < least) {
        let seen =
            format!("{:?} began after a client saw version {}", call.event, call.start.floor);
        return Err(anomaly("real time", seen));
    }
    Ok(())
}

impl Checker<'_> {
    /// Builds the state. The condition and the read of a write must fit the version just before its own.
    fn replay(&mut self) -> Result<(), Anomaly> {
        for (version, &(write, commit)) in self.commits.range(..=self.end.version) {
            let broken = |rule| move |why| anomaly(rule, format!("{write:?} at {version}: {why}"));
            let before = version.minus(1);
            if let Some((key, condition)) = &write.condition {
                let observed = self.state.observe(key, before, |row| condition.holds(row));
                observed.map_err(broken("condition"))?;
            }
            if let Some((range, rows)) = write.read.clone().zip(commit.rows.clone()) {
                let snapshot = Snapshot { range, version: before, rows };
                self.state.observe_all(&snapshot).map_err(broken("read"))?;
            }
            self.state.apply(write, commit).map_err(broken("lease"))?;
        }
        Ok(())
    }

    /// Checks a response that names a version, or that bounds the end of a lease.
    fn observe(&mut self, call: &Call) -> Result<(), Anomaly> {
        let (rule, result) = match &call.event {
            Event::Read { snapshot, is_strict } => {
                (if *is_strict { "read" } else { "old read" }, self.read(snapshot))
            }
            Event::Counted(range, KeyCount { count, version }) if *version <= self.end.version => {
                ("count", self.state.check_count(range, *version, *count))
            }
            Event::Changes { cache, response, has_previous } => {
                ("watch", self.watch(cache.clone(), response, *has_previous))
            }
            Event::Renewed(lease, Some(version)) => ("lease", self.state.alive(*lease, *version)),
            Event::LeaseFound(lease, _) => ("lease", self.state.alive(*lease, call.start.floor)),
            Event::LeaseEnded(lease) => ("lease", self.state.ended(*lease, self.ceiling(call))),
            _ => return Ok(()),
        };
        result.map_err(|why| anomaly(rule, format!("{why}; in {call:?}")))
    }

    fn read(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        if snapshot.version > self.end.version {
            return Ok(());
        }
        self.state.observe_all(snapshot)
    }

    /// A cache that applies the events must equal the model at every version, so a skipped event shows even if its key
    /// is overwritten later in the same response. No two events of a version concern the same key.
    fn watch(
        &mut self,
        mut cache: Snapshot,
        response: &RangeChanges,
        has_previous: bool,
    ) -> Result<(), String> {
        let (after, RangeChanges { changes, version: last }) = (cache.version, response);
        let end = |it: &WatchedChange| it.to.clone().unwrap_or_else(|| it.key.successor());
        let is_inside = |change: &WatchedChange| {
            cache.range.covers(&KeyRange::new(change.key.clone(), end(change)))
                && (after.plus(1)..=*last).contains(&change.version)
        };
        let is_ordered = changes.is_sorted_by(|a, b| (a.version, &end(a)) <= (b.version, &b.key));
        if *last < after || !is_ordered || !changes.iter().all(is_inside) {
            return Err("events overlap, are out of order, or are outside the watch".to_owned());
        }
        let commits = self.commits.range(after..=*last).map(|(version, _)| *version);
        let events = changes.iter().flat_map(|change| [change.version.minus(1), change.version]);
        let versions: BTreeSet<Version> = commits.chain(events).chain([*last]).collect();
        let mut changes = changes.iter().peekable();
        for &version in versions.range(..=self.end.version) {
            while let Some(change) = changes.next_if(|change| change.version == version) {
                let (key, cached) = (&change.key, cache.value(&change.key));
                let is_new = change.value.as_ref() != cached;
                if change.value.is_some() && !(is_new && self.state.is_written_at(key, version)) {
                    return Err(format!("{change:?} is repeated, or belongs to no commit"));
                }
                let is_exact = is_new && change.to.is_none() && change.previous.as_ref() == cached;
                if has_previous && !is_exact {
                    return Err(format!("{change:?} follows {cached:?}"));
                }
                cache.apply(change);
            }
            cache.version = version;
            self.state.observe_all(&cache)?;
        }
        Ok(())
    }

    /// Checks a response that names no version: some version during the call must explain it.
    fn find_version(&self, call: &Call) -> Result<(), Anomaly> {
        let (rule, is_explained) = match &call.event {
            Event::ConditionFailed(write) => {
                let mut earlier = self.commits.range(..=call.start.floor);
                if earlier.any(|(_, (committed, _))| committed.number == write.number) {
                    let seen = format!("{write:?} was committed, and a retry was refused");
                    return Err(anomaly("idempotency", seen));
                }
                let fails = |version| {
                    write.condition.as_ref().is_some_and(|(key, condition)| {
                        self.state.allows(key, version, |row| !condition.holds(row))
                    })
                };
                ("condition", self.at_some_version(call, fails))
            }
            Event::LeaseFound(lease, Some(keys)) => {
                let all = self.state.keys_in(&KeyRange::all());
                let matches = |version| {
                    let is_attached = |key: &&Key| {
                        self.state.row(key, version).is_some_and(|row| row.lease == Some(*lease))
                    };
                    all.iter().filter(is_attached).eq(keys)
                };
                ("lease", self.at_some_version(call, matches))
            }
            _ => return Ok(()),
        };
        if is_explained {
            return Ok(());
        }
        Err(anomaly(rule, format!("no version up to {} explains {call:?}", self.ceiling(call))))
    }

    fn at_some_version(&self, call: &Call, explains: impl Fn(Version) -> bool) -> bool {
        let (floor, ceiling) = (call.start.floor, self.ceiling(call));
        // Between two commits only leases end, so the first and the last version stand for all.
        let commits = self.commits.range(floor.plus(1)..).map(|(version, _)| *version);
        let commits = commits.take_while(|version| *version <= ceiling);
        let mut versions = commits.flat_map(|at| [at.minus(1), at]).chain([floor, ceiling]);
        ceiling > self.end.version || versions.any(explains)
    }

    /// Returns a version that nothing committed during the call exceeds.
    fn ceiling(&self, call: &Call) -> Version {
        let later = self.calls.iter().filter(|other| other.start.time > call.ended);
        later.filter_map(Call::strict_version).min().unwrap_or(NEVER)
    }

    /// Returns a time by which `version` was committed.
    fn committed_by(&self, version: Version) -> Duration {
        let seen = self.calls.iter().filter(|call| call.version() >= Some(version));
        seen.map(|call| call.ended).min().unwrap_or(Duration::MAX)
    }

    /// A lease lasts at least its TTL from when its last renewal was sent, unless it is revoked. In a healthy cluster
    /// it lasts at most the TTL and the slack from when that renewal was committed.
    fn expires_on_time(&self, lease: LeaseId, ttl: Ttl) -> Result<(), Anomaly> {
        let (mut sent, mut renewed, mut revoked) = (Duration::ZERO, Duration::ZERO, Duration::MAX);
        for call in self.calls {
            let version = match &call.event {
                Event::Committed(write, commit)
                    if commit.lease == Some(lease)
                        && !matches!(write.mutations[..], [Mutation::SetWithLease(..)]) =>
                {
                    Some(commit.version)
                }
                Event::Renewed(id, version) if *id == lease => *version,
                Event::RevocationSent(id) if *id == lease => {
                    revoked = revoked.min(call.start.time);
                    continue;
                }
                _ => continue,
            };
            sent = version.map_or(sent, |_| sent.max(call.start.time));
            renewed = renewed.max(version.map_or(call.ended, |at| self.committed_by(at)));
        }
        let Lifetime { alive, ended } = self.state.lifetime(lease);
        let (alive, ended) = (latest_until(self.calls, alive), self.committed_by(ended));
        let ttl = Duration::from_secs(ttl.seconds());
        if ended < revoked.min(sent + ttl) {
            let seen = format!("{lease} of {ttl:?} was renewed at {sent:?} and gone at {ended:?}");
            return Err(anomaly("early lease", seen));
        }
        let due = renewed.max(self.end.healthy) + ttl;
        if alive > due + self.end.lease_slack {
            let seen = format!("{lease} of {ttl:?} was due at {due:?} and existed at {alive:?}");
            return Err(anomaly("late lease", seen));
        }
        Ok(())
    }
}
