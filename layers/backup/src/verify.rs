//! Reads every object that a restore could need, and checks the chains of pages and segments.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use plinth_types::Key;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, Kind, NUMBERS, Names, PROBLEMS, READERS, Timeline};
use crate::format::{END, Object};
use crate::replay::{Chain, Content};
use crate::users::notice_problems;
use crate::{Error, Store};

/// The progress and result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The objects read so far.
    pub objects: u64,
    /// Their stored size.
    pub bytes: u64,
    /// The rows and changes in them.
    pub rows: u64,
    /// The part that is done.
    pub percent: u32,
    /// The first missing and damaged objects. Complete only at the end.
    pub problems: Vec<String>,
    /// The first missing or damaged object of each timeline that has one, by the timeline's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub damaged: BTreeMap<String, String>,
    /// True if an object is encrypted, and no key was given. A job does not store this.
    #[serde(skip)]
    pub needs_key: bool,
}

/// Returns the pages of each snapshot, and then the segments from the first snapshot on.
fn required(timeline: &Timeline) -> impl Iterator<Item = Object> {
    let pages = timeline.manifests.iter().flat_map(|(number, manifest)| manifest.pages(*number));
    let log = timeline.manifests.keys().next().zip(timeline.head.as_ref());
    pages
        .chain(log.into_iter().flat_map(|(first, (last, _))| (*first..=*last).map(Object::Segment)))
}

/// Verifies a backup, and calls `report` after each object.
///
/// # Errors
/// The bucket fails, or has nothing to restore. Damage is no error, but part of the result.
pub async fn verify(
    store: &Store,
    mut report: impl FnMut(&Verification),
) -> Result<Verification, Error> {
    let mut timelines = catalog::timelines(store).await?;
    for timeline in &mut timelines {
        timeline.load_all_manifests(store).await?;
    }
    if timelines.iter().all(|it| it.span().is_none() && it.problems.is_empty()) {
        return Err(Error::Refused(format!("{} contains no complete backup", store.location.url)));
    }
    let total: usize = timelines.iter().map(|timeline| required(timeline).count()).sum();
    let (mut result, mut failed) = (Verification::default(), Vec::new());
    for timeline in &timelines {
        let (id, mut chain) = (timeline.id.as_str(), Chain::default());
        let load = |object| async move { (object, Content::load(store, id, object).await) };
        let mut loaded = stream::iter(required(timeline)).map(load).buffered(READERS);
        while let Some((object, content)) = loaded.next().await {
            let checked = content.and_then(|(content, bytes)| {
                result.bytes += bytes;
                result.rows += match &content {
                    Content::Page(page) => page.rows.len(),
                    Content::Segment(segment) => segment.changes.len(),
                } as u64;
                chain.check(&content).map_err(|why| store.damaged(id, object, why))
            });
            match checked {
                // The next page begins another snapshot.
                Ok(()) if chain.key == Some(END) => chain.key = Some(Key::default()),
                Ok(()) => {}
                Err(error) if error.needs_operator() => {
                    chain = Chain::default();
                    failed.push((id, object, error));
                }
                Err(error) => return Err(error),
            }
            result.objects += 1;
            result.percent = (result.objects * 100 / total as u64) as u32;
            report(&result);
        }
    }
    // Objects before the oldest remaining manifest have expired meanwhile. Only a verification that the backup's own
    // cluster runs holds expiry back.
    for timeline in &timelines {
        if failed.iter().any(|(id, ..)| *id == timeline.id) {
            let names = Names::open(store, &timeline.id).await?;
            let oldest = names.next(Kind::Manifest, 0..NUMBERS).await?.unwrap_or(NUMBERS);
            failed.retain(|(id, object, _)| *id != timeline.id || oldest <= object.number());
        }
    }

    let mut problems: Vec<(&str, &Error)> = Vec::new();
    for timeline in &timelines {
        problems.extend(timeline.problems.iter().map(|error| (timeline.id.as_str(), error)));
    }
    problems.extend(failed.iter().map(|(id, _, error)| (*id, error)));
    for (id, error) in problems.iter().filter(|(_, error)| error.is_damage()) {
        result.damaged.entry((*id).to_owned()).or_insert_with(|| error.to_string());
    }

    // Without the right key every notice is unreadable, and the advice to delete it would be wrong.
    let is_readable = timelines.iter().any(|it| it.head.is_some());
    let notices = if is_readable { notice_problems(store).await? } else { Vec::new() };
    for error in problems.into_iter().map(|(_, error)| error).chain(&notices) {
        result.needs_key |= error.needs_key();
        let problem = error.to_string();
        if result.problems.len() < PROBLEMS && !result.problems.contains(&problem) {
            result.problems.push(problem);
        }
    }
    Ok(Verification { percent: 100, ..result })
}
