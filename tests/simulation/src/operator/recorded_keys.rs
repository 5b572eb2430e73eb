//! Checks the keys of the recording from which a cluster has started.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use plinth_api::gateway::Item;
use plinth_types::Key;

use super::{ledger, persist};
use crate::recording::{KeyKind, PREFIXES, RecordedKey};
use crate::scene::Scene;

/// Checks that the keys are unchanged, and that no deleted one has returned.
pub(super) async fn check(scene: &Scene, recorded: &[RecordedKey]) -> anyhow::Result<()> {
    compare(recorded, persist("read the recorded keys", async || read(scene).await).await?)
}

/// Waits until the keys of short leases are gone, and those of long ones show their leases.
pub(super) async fn await_leases(scene: &Scene, recorded: &[RecordedKey]) -> anyhow::Result<()> {
    persist("settle the recorded leases", async || {
        let found = read(scene).await?;
        for RecordedKey { key, kind, .. } in recorded {
            let Some(item) = found.get(key) else { continue };
            ensure!(*kind != KeyKind::Expiring, "{key} has not expired");
            let is_leased = item.fields.lease_hash.is_some();
            ensure!(is_leased == (*kind == KeyKind::Leased), "{key} has {:?}", item.fields);
        }
        Ok(())
    })
    .await
}

async fn read(scene: &Scene) -> anyhow::Result<BTreeMap<Key, Item>> {
    let mut found = BTreeMap::new();
    for prefix in PREFIXES {
        for item in ledger::list(scene, prefix).await? {
            found.insert(item.key.clone(), item);
        }
    }
    Ok(found)
}

fn compare(recorded: &[RecordedKey], mut found: BTreeMap<Key, Item>) -> anyhow::Result<()> {
    for RecordedKey { key, value, mod_version, kind } in recorded {
        let Some(item) = found.remove(key) else {
            let may_be_gone = matches!(kind, KeyKind::Expiring | KeyKind::Unacknowledged);
            ensure!(may_be_gone, "the recorded key {key} is missing");
            continue;
        };

        ensure!(item.value == *value, "{key} was recorded as {value:?}, and is {:?}", item.value);
        if *kind != KeyKind::Unacknowledged {
            let now = item.fields.mod_version;
            ensure!(now == *mod_version, "{key} had the version {mod_version:?}, and has {now:?}");
        }
    }

    if let Some(key) = found.keys().next() {
        bail!("{key} exists, and is not among the recorded keys");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use plinth_api::gateway::KeyFields;
    use plinth_types::Version;

    use super::*;

    /// Compares keys, values and versions with a recording of the key `a`.
    fn accepts(kind: KeyKind, found: &[(&str, &str, u64)]) -> bool {
        let mod_version = Some(Version(7));
        let recorded = [RecordedKey { key: "a".into(), value: "old".into(), mod_version, kind }];

        let mut items = BTreeMap::new();
        for &(key, value, version) in found {
            let fields = KeyFields { mod_version: Some(Version(version)), ..KeyFields::default() };
            items.insert(key.into(), Item { key: key.into(), value: value.into(), fields });
        }
        compare(&recorded, items).is_ok()
    }

    #[test]
    fn a_missing_changed_or_further_key_is_noticed() {
        assert!(accepts(KeyKind::Plain, &[("a", "old", 7)]));
        assert!(!accepts(KeyKind::Plain, &[]));
        assert!(!accepts(KeyKind::Leased, &[]));
        assert!(!accepts(KeyKind::Plain, &[("a", "new", 7)]));
        assert!(!accepts(KeyKind::Plain, &[("a", "old", 8)]));
        assert!(!accepts(KeyKind::Plain, &[("a", "old", 7), ("b", "old", 7)]));
    }

    #[test]
    fn an_unacknowledged_write_may_be_lost_but_not_changed() {
        assert!(accepts(KeyKind::Unacknowledged, &[]));
        assert!(accepts(KeyKind::Unacknowledged, &[("a", "old", 8)]));
        assert!(!accepts(KeyKind::Unacknowledged, &[("a", "new", 8)]));
    }
}
