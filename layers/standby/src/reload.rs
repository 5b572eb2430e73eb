//! Loads a snapshot, and the segments that make it consistent. Only the rows that differ from the standby's are written.
//!
//! The same steps serve a new standby, one that has missed a part of the log, and a former primary. The latter two have most
//! rows already, so they stage only what has changed.

use std::iter::Peekable;

use plinth_backup::format::{Action, END, Entry};
use plinth_backup::jobs::{WITHIN, write_reading_ahead};
use plinth_backup::{Error, Replay, Step};
use plinth_system_config::backup::Point;
use plinth_types::{Key, KeyRange, KeyRow};

use crate::apply;
use crate::holder::Holder;
use crate::state::{LogPosition, Phase, PrimaryState, Reload};

pub(crate) async fn run(holder: &Holder<'_>, reload: Reload) -> Result<(), Error> {
    let result = stage_all(holder, &reload).await;
    if result.as_ref().is_err_and(Error::is_damage) {
        // The snapshot may have expired. The next survey chooses the newest.
        holder.enter(Phase::Following).await?;
    }
    result?;

    let Reload { plan, cluster, config_segment, .. } = reload;
    let unix_ms = plan.point.unix_ms.min(holder.env.runtime.unix_ms());
    let state = PrimaryState {
        cluster,
        point: Point { unix_ms, ..plan.point },
        unchanged_since: plan.point.version,
    };
    let next = plan.last_segment.max(plan.snapshot);
    let log = LogPosition { timeline: plan.timeline, next, previous: None, config_segment };
    apply::finish_staging(holder, state, log).await?;
    holder.env.runtime.mark("standby.loaded");
    Ok(())
}

/// Stages the objects that remain. An object that was staged in part is repeated, which gives the same result.
async fn stage_all(holder: &Holder<'_>, reload: &Reload) -> Result<(), Error> {
    let store = holder.open().await?;
    let replay = &Replay::new(&store, &reload.plan).await?;

    let mut cursor = reload.cursor.clone();
    let write = |Step { position, entries, .. }: Step| {
        // A page stands for all keys up to its last row. The next one covers any that follow.
        let from = cursor.clone();
        if !replay.is_page(position + 1) {
            cursor = END;
        } else if let Some(last) = entries.last() {
            cursor = last.key.successor();
        }
        let to = cursor.clone();

        async move {
            if replay.is_page(position) {
                stage_differences(holder, entries, KeyRange::new(from, to.clone())).await?;
            } else {
                apply::stage(holder, entries).await?;
            }
            advance(holder, position + 1, to, replay.percent(position + 1).min(99)).await;
            Ok(())
        }
    };
    write_reading_ahead(replay.steps(reload.position), write).await
}

async fn advance(holder: &Holder<'_>, position: usize, cursor: Key, percent: u32) {
    holder.claim.clear_error().await;
    let edit = holder.claim.edit(|job| {
        if let Phase::Reloading(reload) = &mut job.phase {
            (reload.position, reload.cursor, reload.percent) = (position, cursor, percent);
        }
    });
    edit.await;
}

/// Stages the entries that give `range` exactly these rows.
async fn stage_differences(
    holder: &Holder<'_>,
    rows: Vec<Entry>,
    range: KeyRange,
) -> Result<(), Error> {
    let (database, limits) = (&holder.env.database, holder.env.limits);
    let (mut wanted, mut differences) = (rows.into_iter().peekable(), Vec::new());
    for area in [KeyRange::user_keys(), KeyRange::backed_up_system_keys()] {
        let mut rest = area.intersection(&range);
        while let Some(unread) = rest.filter(|it| !it.is_empty()) {
            // Only this job changes the keys, and none that it has yet to compare. So any version will do.
            let version = database.read_version(WITHIN).await?;
            let page = database.scan_rows(&unread, version, limits.scan_rows, WITHIN).await?;
            rest = page.rest;
            compare(page.rows, &mut wanted, &mut differences);

            if apply::size(&differences) >= limits.commit_bytes {
                apply::stage(holder, std::mem::take(&mut differences)).await?;
            }
        }
    }
    differences.extend(wanted);
    apply::stage(holder, differences).await
}

/// Adds the entries that turn `present` rows into the `wanted` ones, up to the last present key. Both are in key order.
fn compare(
    present: Vec<KeyRow>,
    wanted: &mut Peekable<impl Iterator<Item = Entry>>,
    differences: &mut Vec<Entry>,
) {
    for KeyRow { key, row } in present {
        differences.extend(std::iter::from_fn(|| wanted.next_if(|it| it.key < key)));
        match wanted.next_if(|it| it.key == key) {
            Some(entry)
                if entry.version == row.changed && entry.action == Action::set(row.clone()) => {}
            Some(entry) => differences.push(entry),
            None => differences.push(Entry { key, version: None, action: Action::Clear }),
        }
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::{Row, Version};

    use super::*;

    #[test]
    fn only_rows_that_differ_in_value_version_or_fields_are_staged() {
        let row = |version| Row::new("v".into(), Some(Version(version)));
        let entry = |(key, row): (&str, Row)| Entry {
            key: key.into(),
            version: row.changed,
            action: Action::set(row),
        };
        let present = ["b", "c", "d", "e", "f"].map(|key| KeyRow { key: key.into(), row: row(1) });
        let (counted, other) = (Row { count: 2, ..row(1) }, Row { value: "w".into(), ..row(1) });
        let wanted = [
            ("a", row(1)),
            ("b", row(1)),
            ("c", row(2)),
            ("e", counted),
            ("f", other),
            ("g", row(1)),
        ];

        let (mut wanted, mut differences) = (wanted.into_iter().map(entry).peekable(), Vec::new());
        compare(present.to_vec(), &mut wanted, &mut differences);
        let sign = |it: &Entry| if it.action == Action::Clear { "-" } else { "+" };
        let found: Vec<String> =
            differences.iter().map(|it| format!("{}{}", sign(it), it.key)).collect();
        assert_eq!(found, ["+a", "+c", "-d", "+e", "+f"]);
        assert_eq!(wanted.count(), 1);
    }
}
