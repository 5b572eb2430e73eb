//! Describes recoveries and configuration changes for the history of events. Pure.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::config_change::ConfigChange;
use plinth_api::director::Appointment;
use plinth_api::events::{CONFIG, ClusterEvent, RECOVERY, SHARD};
use plinth_service::ChangeRequest;
use plinth_system_config::{LastRecovery, Recorded, User};
use plinth_types::Tag;

/// The highest sequence number of the events that accompany a configuration.
pub(crate) const LAST_SEQUENCE: u32 = 2;

/// Describes the recovery that begins with this configuration.
pub(crate) fn recovery(
    recorded: &Recorded,
    last: &LastRecovery,
    appointment: &Appointment,
) -> ClusterEvent {
    let event = ClusterEvent::new(RECOVERY, recorded.stamp(), 0, last.started_unix_ms, &last.cause);
    let (planned, author) = (appointment.planned, appointment.author.clone());
    ClusterEvent { duration_ms: Some(last.duration_ms), planned, author, ..event }
}

/// Describes the changes that a recovery makes to the `previous` configuration by itself.
pub(crate) fn of_new_layout(
    previous: Option<&Recorded>,
    recorded: &Recorded,
    unix_ms: u64,
) -> Vec<ClusterEvent> {
    let mut events = Vec::from_iter(reshaped(recorded, unix_ms));

    let level = recorded.config.format_level;
    if let Some(previous) = previous
        && previous.config.format_level < level
    {
        let from = previous.config.format_level;
        let mut message =
            format!("format level from {from} to {level}, the lowest that this release serves");
        if recorded.config.parameters.forbid_standbys > previous.config.parameters.forbid_standbys {
            message.push_str("; forbid_standbys is set");
        }
        events.push(ClusterEvent::new(CONFIG, recorded.stamp(), LAST_SEQUENCE, unix_ms, &message));
    }
    events
}

/// Describes the splits, merges and abandonments that take effect with an epoch's first configuration.
fn reshaped(recorded: &Recorded, unix_ms: u64) -> Option<ClusterEvent> {
    let origins = recorded.config.sharding.origins.iter();
    let mut children: BTreeMap<&[Tag], Vec<String>> = BTreeMap::new();
    for origin in origins.filter(|origin| origin.epoch == recorded.config.epoch) {
        let start = recorded.shards.ranges_of(origin.tag).next().map(|range| range.from);
        let child = format!("{} (from \"{}\")", origin.tag, start.unwrap_or_default());
        children.entry(&origin.parents).or_default().push(child);
    }

    let describe = |(parents, children): (&[Tag], Vec<String>)| match parents {
        [] => format!("empty shards replace the abandoned ones: {}", list(children)),
        [parent] => format!("shard {parent} is split into {}", list(children)),
        _ => format!("shards {} are merged into {}", list(parents), list(children)),
    };
    let message = children.into_iter().map(describe).collect::<Vec<_>>().join("; ");
    (!message.is_empty()).then(|| ClusterEvent::new(SHARD, recorded.stamp(), 1, unix_ms, &message))
}

/// Describes a change within an epoch. Only administrators read events, so this adds details to the public `summary`.
pub(super) fn change(
    before: &Recorded,
    next: &Recorded,
    summary: &str,
    request: Option<&ChangeRequest>,
    unix_ms: u64,
) -> ClusterEvent {
    let (kind, details) = match request.map(|request| &request.change) {
        Some(ConfigChange::User(order)) => {
            (CONFIG, next.config.users.get(&order.name).map(rights).unwrap_or_default())
        }
        Some(ConfigChange::Shards(_)) => (SHARD, Vec::new()),
        None if before.config.parameters == next.config.parameters => (SHARD, moves(before, next)),
        _ => (CONFIG, Vec::new()),
    };

    let message = [vec![summary.to_owned()], details].concat().join("; ");
    let author = request.and_then(|request| request.author.name());
    ClusterEvent { author, ..ClusterEvent::new(kind, next.stamp(), 0, unix_ms, &message) }
}

/// Lists a user's grants and limits. It must never include the hashes of the tokens.
fn rights(user: &User) -> Vec<String> {
    let grants = user.grants.iter();
    let grants = list(grants.map(|it| format!("{} \"{}\"", it.permission.as_str(), it.prefix)));
    let rights = [
        Some(if grants.is_empty() { "no grants".to_owned() } else { format!("grants: {grants}") }),
        user.requests_per_second.map(|limit| format!("requests_per_second: {limit}")),
        user.storage_bytes.map(|limit| format!("storage_bytes: {limit}")),
        user.bytes_per_second.map(|limit| format!("bytes_per_second: {limit}")),
        user.watches.map(|limit| format!("watches: {limit}")),
        (!user.exempt.is_empty())
            .then(|| format!("exempt: {}", list(user.exempt.iter().map(|kind| kind.as_str())))),
        user.expires_unix_ms.map(|time| format!("expires_unix_ms: {time}")),
    ];
    rights.into_iter().flatten().collect()
}

/// Lists the shards of which a copy has gone from one node to another.
fn moves(before: &Recorded, next: &Recorded) -> Vec<String> {
    let moved = next.current_teams().filter_map(|team| {
        let [old, new] = [before.config.layout.team(team.tag), &team.members]
            .map(|members| members.iter().map(|it| &it.service.node).collect::<BTreeSet<_>>());
        let (from, to) = (old.difference(&new).next()?, new.difference(&old).next()?);
        Some(format!("shard {} has moved from {from} to {to}", team.tag))
    });
    moved.collect()
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
