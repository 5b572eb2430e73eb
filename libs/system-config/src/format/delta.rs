//! The difference between two recorded configurations, for receivers that have the earlier one. Pure.
//!
//! With 512 shards and long boundaries a configuration has megabytes, while a move changes one team. A delta therefore
//! carries the lists that grow with the shards or the users as edits, and everything else as it is.

use std::collections::BTreeMap;
use std::mem::take;

use plinth_types::{Key, ServiceRef, Tag, UserName};
use serde::{Deserialize, Serialize};

use crate::{
    Feature, Recorded, RetiredTag, Role, ShardMap, Stamp, StorageTeam, SystemConfig, TagOrigin,
    User,
};

/// Turns one configuration into a later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ConfigDelta {
    base: Stamp,
    /// The later configuration without the lists below.
    rest: Box<SystemConfig<ServiceRef>>,
    shards: Edits<(Key, Tag)>,
    teams: Edits<StorageTeam<ServiceRef>>,
    /// The tags of each log of `rest`, as edits of the earlier log at the same position.
    log_tags: Vec<Edits<Tag>>,
    pinned: Edits<Key>,
    splits: Edits<Key>,
    merges: Edits<Key>,
    origins: Edits<TagOrigin>,
    retired: Edits<RetiredTag>,
    /// Without [`Feature::AccountDeltas`], these are a part of `rest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accounts: Option<AccountChanges>,
}

/// The users and roles that differ. A removed one is `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AccountChanges {
    users: BTreeMap<UserName, Option<User>>,
    roles: BTreeMap<String, Option<Role>>,
}

fn changes_between<K: Clone + Ord, V: PartialEq>(
    old: &BTreeMap<K, V>,
    new: BTreeMap<K, V>,
) -> BTreeMap<K, Option<V>> {
    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let mut changes: BTreeMap<K, Option<V>> = removed.map(|key| (key.clone(), None)).collect();
    for (key, value) in new {
        if old.get(&key) != Some(&value) {
            changes.insert(key, Some(value));
        }
    }
    changes
}

fn with_changes<K: Clone + Ord, V: Clone>(
    old: &BTreeMap<K, V>,
    changes: BTreeMap<K, Option<V>>,
) -> BTreeMap<K, V> {
    let mut new = old.clone();
    for (key, value) in changes {
        match value {
            Some(value) => new.insert(key, value),
            None => new.remove(&key),
        };
    }
    new
}

plinth_types::decode_once!(ConfigDelta);

/// The pieces of a list, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct Edits<T>(Vec<Edit<T>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Edit<T> {
    /// The items of the earlier list from the first index to before the second.
    Keep(usize, usize),
    Add(T),
}

impl<T: Clone + PartialEq> Edits<T> {
    /// Describes `new` by `old`. `identify` finds an item's earlier form; the result is right whatever it returns.
    fn between<'a, K: Ord>(
        old: impl IntoIterator<Item = &'a T>,
        new: impl IntoIterator<Item = T>,
        identify: impl Fn(&T) -> K,
    ) -> Edits<T>
    where
        T: 'a,
    {
        let old: BTreeMap<K, (usize, &T)> =
            old.into_iter().enumerate().map(|(at, item)| (identify(item), (at, item))).collect();
        let mut edits = Vec::new();
        for item in new {
            let same = old.get(&identify(&item)).filter(|(_, earlier)| **earlier == item);
            match (same, edits.last_mut()) {
                (Some((at, _)), Some(Edit::Keep(_, end))) if *end == *at => *end += 1,
                (Some((at, _)), _) => edits.push(Edit::Keep(*at, at + 1)),
                (None, _) => edits.push(Edit::Add(item)),
            }
        }
        Edits(edits)
    }

    /// Returns `None` if `old` lacks items that the edits keep.
    fn apply<'a, C: FromIterator<T>>(self, old: impl IntoIterator<Item = &'a T>) -> Option<C>
    where
        T: 'a,
    {
        let (old, mut new): (Vec<&T>, Vec<T>) = (old.into_iter().collect(), Vec::new());
        for edit in self.0 {
            match edit {
                Edit::Keep(from, to) => new.extend(old.get(from..to)?.iter().copied().cloned()),
                Edit::Add(item) => new.push(item),
            }
        }
        Some(new.into_iter().collect())
    }
}

fn tags_of_log(recorded: &Recorded, position: usize) -> &[Tag] {
    recorded.config.layout.logs.get(position).map_or(&[], |log| &log.tags)
}

impl ConfigDelta {
    /// Returns the delta that turns `base` into `next`.
    #[must_use]
    pub fn between(base: &Recorded, next: &Recorded) -> ConfigDelta {
        let mut rest = Box::new(next.config.clone());
        let accounts = base.config.supports(Feature::AccountDeltas).then(|| AccountChanges {
            users: changes_between(&base.config.users, take(&mut rest.users)),
            roles: changes_between(&base.config.roles, take(&mut rest.roles)),
        });

        let (old, new) = (&base.config.sharding, &mut rest.sharding);
        let logs = rest.layout.logs.iter_mut().enumerate();
        let teams = take(&mut rest.layout.storage_teams);
        ConfigDelta {
            base: base.stamp(),
            shards: Edits::between(&base.shards.0, next.shards.0.clone(), |it| it.0.clone()),
            teams: Edits::between(&base.config.layout.storage_teams, teams, |it| it.tag),
            log_tags: logs
                .map(|(at, log)| {
                    Edits::between(tags_of_log(base, at), take(&mut log.tags), |it| *it)
                })
                .collect(),
            pinned: Edits::between(&old.pinned, take(&mut new.pinned), Key::clone),
            splits: Edits::between(&old.splits, take(&mut new.splits), Key::clone),
            merges: Edits::between(&old.merges, take(&mut new.merges), Key::clone),
            origins: Edits::between(&old.origins, take(&mut new.origins), |it| it.tag),
            retired: Edits::between(&old.retired, take(&mut new.retired), |it| it.tag),
            accounts,
            rest,
        }
    }

    /// Returns the stamp of the configuration that this delta applies to.
    #[must_use]
    pub const fn base(&self) -> Stamp {
        self.base
    }

    /// Returns the later configuration, or `None` if `held` is neither the base nor the result.
    ///
    /// Configurations are recognized by their stamps. The caller must know that `held` comes from the same history as
    /// the base: from the same director, or from the same Raft log.
    #[must_use]
    pub fn apply(self, held: &Recorded) -> Option<Recorded> {
        if held.stamp() == self.rest.stamp() {
            // The delta was sent again because its response was lost.
            return Some(held.clone());
        }
        if held.stamp() != self.base {
            return None;
        }

        let mut config = *self.rest;
        if let Some(AccountChanges { users, roles }) = self.accounts {
            config.users = with_changes(&held.config.users, users);
            config.roles = with_changes(&held.config.roles, roles);
        }

        let (old, new) = (&held.config.sharding, &mut config.sharding);
        new.pinned = self.pinned.apply(&old.pinned)?;
        new.splits = self.splits.apply(&old.splits)?;
        new.merges = self.merges.apply(&old.merges)?;
        new.origins = self.origins.apply(&old.origins)?;
        new.retired = self.retired.apply(&old.retired)?;
        config.layout.storage_teams = self.teams.apply(&held.config.layout.storage_teams)?;
        for (at, (log, tags)) in config.layout.logs.iter_mut().zip(self.log_tags).enumerate() {
            log.tags = tags.apply(tags_of_log(held, at))?;
        }
        let next = Recorded { config, shards: ShardMap(self.shards.apply(&held.shards.0)?) };
        next.check_shards().is_ok().then_some(next)
    }
}
