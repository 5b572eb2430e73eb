//! Describes the data that a plan gives up, and how to restore it. Pure.

use std::collections::BTreeMap;

use plinth_api::coordinator::Loss;
use plinth_system_config::{Recorded, Resumption};
use plinth_types::{IDEMPOTENCY_KEYS, Key, Tag, Version};

/// The version up to which each tag survives. A tag without an entry starts empty.
pub(super) type Surviving = BTreeMap<Tag, Version>;

/// Returns the losses of a layout whose logs are given up. Adjacent emptied shards form one range, so that one restore
/// covers them.
pub(super) fn of_shards(next: &Recorded, surviving: &Surviving) -> Vec<Loss> {
    let restore_at = restore_point(next, next.config.layout.first_version);
    let mut losses: Vec<Loss> = Vec::new();
    for (range, tag) in next.shards.user_shards() {
        let kept_through = surviving.get(&tag).copied();
        let (emptied, to) = (kept_through.is_none(), range.to.filter(|to| !to.is_system()));
        match losses.last_mut().filter(|last| last.emptied && emptied) {
            Some(last) => last.to = to,
            None => losses.push(Loss { from: range.from, to, emptied, kept_through, restore_at }),
        }
    }
    losses
}

/// Returns the loss of a founding that cannot rule out a later epoch, which may have written any key. Without a
/// configuration, the cluster starts empty.
pub(super) fn of_founding(recorded: Option<&Recorded>, floor: Version) -> Loss {
    Loss {
        from: Key::default(),
        to: None,
        emptied: recorded.is_none(),
        kept_through: None,
        restore_at: recorded.and_then(|recorded| restore_point(recorded, floor)),
    }
}

/// The backup's newest point is unknown while the cluster is down, and later points will lack the lost keys. The version
/// below `resumed` selects the last point before the loss whenever the restore is run.
fn restore_point(recorded: &Recorded, resumed: Version) -> Option<Version> {
    debug_assert!(resumed.minus(1).precedes_loss_boundary(), "a restore must recognize {resumed}");
    recorded.config.backups.continuous.as_ref().map(|_| resumed.minus(1))
}

/// Returns the risks that every loss brings with it.
pub(super) fn consequences(recorded: Option<&Recorded>, resumption: Resumption) -> Vec<String> {
    let mut risks = vec![
        "watches and reads at versions from before this recovery will fail with history_gone"
            .to_owned(),
    ];

    let version = resumption.version();
    let mut leap = format!("versions will continue from {version}");
    if version.to_string().len() > 14 {
        leap += ", which is too long for etcd clients that round revisions to 14 digits";
    }
    if resumption.loss_floor().is_some() {
        leap += "; this follows from the time since the last recovery, so check the date on the coordinators first";
    }
    risks.push(leap);

    let Some(backups) = recorded.map(|recorded| &recorded.config.backups) else { return risks };
    if backups.continuous.is_some() {
        risks.push("the continuous backup will begin a new timeline".to_owned());
    }
    if backups.fence.is_some() {
        risks.push(
            "the restore in progress may lose keys that it has written; repeat it afterwards"
                .to_owned(),
        );
    }
    risks
}

/// Returns the risk of emptying the shard that holds the services' own records.
pub(super) fn of_services(next: &Recorded, surviving: &Surviving) -> Option<String> {
    let tag = next.shards.tag_of(IDEMPOTENCY_KEYS)?;
    (!surviving.contains_key(&tag)).then(|| {
        "all leases and idempotency keys are lost; surviving keys that had a lease no longer expire".to_owned()
    })
}
