//! Numbered keys that are written once, in three lanes. The keys that remain show exactly which commits a loss took.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http::Method;
use plinth_api::gateway::{Item, Page};
use plinth_types::Version;
use tokio::time::sleep;

use crate::history::{Moment, Write};
use crate::scene::Scene;
use crate::user::Fate;

/// The lanes' prefixes. No other workload has keys between the first and the last.
pub(super) const LANES: [&str; 3] = ["ledger/a/", "ledger/m/", "ledger/z/"];
/// The longest pause between two writes to a lane, in milliseconds.
const PAUSE_MS: usize = 200;

/// The writes of a lane that a loss takes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    Nothing,
    /// Every write that ended before `until`, and none that began after `resumed`.
    Everything {
        until: Moment,
        resumed: Moment,
    },
    /// At most the last writes that began before `at`, and none up to `durable`.
    Tail {
        durable: Version,
        at: Moment,
    },
}

#[derive(Default)]
pub(super) struct Ledger(RefCell<Vec<Write>>);

impl Ledger {
    /// Writes to every lane, one key at a time, for as long as users work.
    pub(super) async fn write(&self, scene: &Scene) {
        let write_lane = async |lane: &str| {
            for number in (0_u32..).take_while(|_| scene.is_working()) {
                let (key, began) = (format!("{lane}{number:05}"), scene.history.moment());
                let value = Bytes::from(key.clone());
                let fate = scene.any_gateway().put(&key, value.clone()).await;
                let ended = scene.history.moment();
                self.0.borrow_mut().push(Write { key, value, began, ended, fate });
                sleep(Duration::from_millis(scene.below(PAUSE_MS) as u64)).await;
            }
        };
        join_all(LANES.map(write_lane)).await;
    }

    /// Returns the keys and versions of a lane's acknowledged writes that meet a condition, in order.
    pub(super) fn acknowledged(
        &self,
        lane: &str,
        condition: impl Fn(&Write) -> bool,
    ) -> Vec<(String, Version)> {
        let writes = self.0.borrow();
        let chosen = writes.iter().filter(|write| write.key.starts_with(lane) && condition(write));
        let acknowledged = |write: &Write| match write.fate {
            Fate::Committed(version) => Some((write.key.clone(), version)),
            Fate::NotCommitted(_) | Fate::Unknown(_) => None,
        };
        chosen.filter_map(acknowledged).collect()
    }

    /// Compares the keys that a lane has with its writes, none of which may be in flight.
    pub(super) fn check(
        &self,
        lane: &str,
        found: &BTreeSet<String>,
        loss: Loss,
    ) -> anyhow::Result<()> {
        let writes = self.0.borrow();
        let may_exist = |key: &&String| {
            writes.iter().any(|it| it.key == **key && !matches!(it.fate, Fate::NotCommitted(_)))
        };
        if let Some(key) = found.iter().find(|key| !may_exist(key)) {
            bail!("{key} exists, and was never committed");
        }
        let mut first_missing = None;
        for write in writes.iter().filter(|write| write.key.starts_with(lane)) {
            let Fate::Committed(version) = write.fate else { continue };
            let (must_exist, must_be_gone) = match loss {
                Loss::Nothing => (true, false),
                Loss::Everything { until, resumed } => (write.began > resumed, write.ended < until),
                Loss::Tail { durable, at } => (
                    version <= durable || write.began > at,
                    write.ended < at && first_missing.is_some(),
                ),
            };
            if found.contains(&write.key) {
                ensure!(!must_be_gone, "{write:?} survived {loss:?}, unlike {first_missing:?}");
            } else {
                ensure!(!must_exist, "{write:?} is missing after {loss:?}");
                first_missing.get_or_insert(&write.key);
            }
        }
        Ok(())
    }
}

/// Lists the keys of a lane that have their own name as their value.
pub(super) async fn read(scene: &Scene, lane: &str) -> anyhow::Result<BTreeSet<String>> {
    let items = list(scene, lane).await?;
    let intact = items.iter().filter(|item| item.key.as_bytes() == item.value.as_bytes());
    Ok(intact.map(|item| String::from_utf8_lossy(item.key.as_bytes()).into_owned()).collect())
}

/// Lists the keys with a prefix.
pub(super) async fn list(scene: &Scene, prefix: &str) -> anyhow::Result<Vec<Item>> {
    let (mut items, mut query) = (Vec::new(), Some(format!("prefix={prefix}")));
    while let Some(next) = query {
        let path = format!("/v1/keys?{next}");
        let response = scene.any_gateway().request(Method::GET, &path, Bytes::new()).await?;
        ensure!(response.status().is_success(), "{:?}", response.body());
        let page: Page = serde_json::from_slice(response.body())?;
        items.extend(page.items);
        query = page.cursor.map(|cursor| format!("cursor={cursor}"));
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Write n lasts from moment 10 n to 10 n + 1 and has version n. Write 5 is refused.
    fn accepts(loss: Loss, found: &[u64]) -> bool {
        let write = |number: u64| Write {
            key: number.to_string(),
            value: Bytes::new(),
            began: 10 * number,
            ended: 10 * number + 1,
            fate: match number {
                5 => Fate::NotCommitted(String::new()),
                _ => Fate::Committed(Version(number)),
            },
        };
        let ledger = Ledger(RefCell::new((1..=5).map(write).collect()));
        ledger.check("", &found.iter().map(u64::to_string).collect(), loss).is_ok()
    }

    #[test]
    fn a_lane_without_a_loss_has_exactly_its_commits() {
        assert!(accepts(Loss::Nothing, &[1, 2, 3, 4]));
        assert!(!accepts(Loss::Nothing, &[1, 2, 4]) && !accepts(Loss::Nothing, &[1, 2, 3, 4, 5]));
    }

    #[test]
    fn an_emptied_lane_has_no_earlier_key_and_every_later_one() {
        let loss = Loss::Everything { until: 25, resumed: 35 };
        assert!(accepts(loss, &[4]) && accepts(loss, &[3, 4]));
        assert!(!accepts(loss, &[2, 3, 4]) && !accepts(loss, &[3]));
    }

    #[test]
    fn a_truncated_lane_keeps_a_prefix_with_all_that_was_durable() {
        let loss = Loss::Tail { durable: Version(1), at: 35 };
        assert!(
            accepts(loss, &[1, 4]) && accepts(loss, &[1, 2, 4]) && accepts(loss, &[1, 2, 3, 4])
        );
        assert!(!accepts(loss, &[4]) && !accepts(loss, &[1, 3, 4]) && !accepts(loss, &[1, 2, 3]));
    }
}
