//! Describes a cluster that follows an etcd, for `plinth status` and `plinth follow`.

use plinth_api::follow::{FollowState, FollowStatus};
use plinth_backup::format_time;

use super::duration;

/// Returns the rows of a table, each with a label and a text.
pub(crate) fn rows(etcd: &FollowStatus) -> Vec<[String; 2]> {
    let mut rows = Vec::new();
    let mut row = |label: &str, text: String| rows.push([label.to_owned(), text]);

    let revision = etcd.revision;
    let behind = match etcd.behind_ms {
        ms @ 0..2_000 => format!("{ms} ms"),
        ms => duration(ms / 1_000),
    };
    let role = match etcd.state {
        FollowState::Loading => format!("follows etcd, loading ({}%)", etcd.percent.unwrap_or(0)),
        FollowState::Following => format!("follows etcd, {behind} behind, at revision {revision}"),
        FollowState::Switching => "taking over from etcd".to_owned(),
        FollowState::Switched => format!("has taken over from etcd at revision {revision}"),
    };
    row("role", role);
    row("etcd", etcd.endpoints.join(", "));
    if etcd.is_forwarding {
        row("etcd's API", "forwarded to etcd".to_owned());
    }

    let direct = match &etcd.direct_writes {
        None => "none".to_owned(),
        Some(writes) => {
            let last = format_time(writes.unix_ms);
            let state = if etcd.has_direct_writers { "continuing" } else { "ended" };
            let mut text = format!("{state}; {} so far, the last at {last}", writes.count);
            if !writes.keys.is_empty() {
                text += &format!(", to '{}'", writes.keys.join("', '"));
            }
            text
        }
    };
    row("direct writes to etcd", direct);
    rows
}

/// Returns the further rows that only an administrator sees.
pub(crate) fn details(etcd: &FollowStatus) -> Vec<[String; 2]> {
    let refused = etcd.refused_call.iter().map(|last| {
        (
            "would refuse",
            format!("{} of the forwarded calls; the last is {last}", etcd.refused_calls),
        )
    });
    let details = (etcd.error.iter().map(|error| ("error", error.message.clone())))
        .chain(refused)
        .chain(etcd.obstacles.iter().map(|text| ("obstacle", text.clone())))
        .chain(etcd.warnings.iter().map(|text| ("warning", text.clone())))
        .chain(etcd.refusal.iter().map(|text| ("last switch", text.clone())));
    details.map(|(label, text)| [label.to_owned(), text]).collect()
}
