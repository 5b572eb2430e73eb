//! Watches: a client that watches a key is told of a value that differs from the one it has seen,
//! and that is committed. What was told goes into the history, where it must be what the key had at
//! that version ([`crate::invariants::watches_tell_what_is`]).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::join_all;
use plinth_api::ErrorCode;
use plinth_types::Version;
use tokio::time::{Instant, sleep};

use crate::history::Observation;
use crate::scene::Scene;
use crate::user::{Fate, Gateway};

/// The key that is watched.
pub(crate) const KEY: &str = "watched";
/// How many watch it.
const WATCHERS: usize = 3;
/// The longest pause between two writes.
const PAUSE: Duration = Duration::from_millis(150);
/// The longest that a watch waits.
const WAIT: Duration = Duration::from_millis(1_500);
/// Where nothing is broken, a watch tells of a commit within so long.
const PROMPT: Duration = Duration::from_secs(2);

pub(crate) async fn run(scene: Scene) {
    let watches = join_all((0..WATCHERS).map(|_| watch(scene.clone())));
    tokio::join!(write(scene.clone()), watches, follow(scene));
}

async fn write(scene: Scene) {
    let mut number = 0;
    while scene.is_working() {
        number += 1;
        scene.history.put(&scene.any_gateway(), KEY, format!("{number} to be watched")).await;
        scene.pause(PAUSE).await;
    }
}

/// Follows every change of the key. Each change says what was before it, which must be what the last one has told:
/// else one was left out.
async fn follow(scene: Scene) {
    let mut last: Option<(Version, Option<Bytes>)> = None;
    let mut after = None;
    while scene.is_working() {
        let told = match scene.any_gateway().changes(KEY, after, WAIT).await {
            Ok(told) => told,
            Err(problem) => {
                if problem.is_some_and(|problem| problem.code == ErrorCode::HistoryGone) {
                    (last, after) = (None, None);
                }
                scene.pause(PAUSE).await;
                continue;
            }
        };
        let versions: Vec<Version> = told.changes.iter().map(|change| change.version).collect();
        for (change, next) in told.changes.into_iter().zip(1..) {
            let (value, previous) = (change.value.map(|it| it.0), change.previous.map(|it| it.0));
            let is_next = last.as_ref().is_none_or(|(version, value)| {
                // Two commits of a batch have one version.
                *version <= change.version && (previous.is_none() || previous == *value)
            });
            if !is_next {
                let version = change.version;
                let seen = format!("after {last:?} comes {value:?} of {version}, not {previous:?}");
                scene.findings.report("watches", seen);
                return;
            }
            // Only the last change of a version is what the key has there.
            if versions.get(next) != Some(&change.version) {
                scene.history.record().observations.push(Observation {
                    key: KEY.to_owned(),
                    value: value.clone(),
                    version: change.version,
                });
            }
            last = Some((change.version, value));
        }
        after = Some(told.version);
    }
}

async fn watch(scene: Scene) {
    let mut seen: Option<Bytes> = None;
    while scene.is_working() {
        let wait = WAIT / 10 * u32::try_from(scene.below(11)).unwrap_or(0);
        match scene.any_gateway().watch(KEY, seen.as_ref(), wait).await {
            Ok(told) => {
                let value = told.value.map(|value| value.0);
                if told.changed == (value == seen) {
                    let seen = format!(
                        "a watch of what has {seen:?} tells {value:?}, changed: {}",
                        told.changed
                    );
                    scene.findings.report("watches", seen);
                    return;
                }
                scene.history.record().observations.push(Observation {
                    key: KEY.to_owned(),
                    value: value.clone(),
                    version: told.version,
                });
                // What was told is committed: any later read sees it.
                if let Ok((version, _)) = scene.any_gateway().get(KEY).await
                    && version < told.version
                {
                    let seen = format!("told of version {}, then read at {version}", told.version);
                    scene.findings.report("watches", seen);
                    return;
                }
                seen = value;
            }
            Err(_) => scene.pause(PAUSE).await,
        }
    }
}

/// Where nothing is broken, a watch fires soon after a commit.
pub(crate) async fn fires(scene: &Scene, gateway: &Gateway) -> anyhow::Result<()> {
    let before = scene.history.get(gateway, KEY).await.context("a read is not answered")?;
    let value = format!("to be watched at {}", scene.history.moment());
    let write = async {
        sleep(PAUSE).await;
        let fate = scene.history.put(&scene.any_gateway(), KEY, value.clone()).await;
        (fate, Instant::now())
    };
    let watch = async {
        let told = gateway.watch(KEY, before.as_ref(), 2 * PROMPT).await;
        (told, Instant::now())
    };
    let ((fate, written), (told, heard)) = tokio::join!(write, watch);
    ensure!(matches!(fate, Fate::Committed(_)), "a write is {fate:?}");
    let told = told?.value.map(|value| value.0);
    let late = heard.saturating_duration_since(written);
    ensure!(
        told.as_deref() == Some(value.as_bytes()) && late < PROMPT,
        "{value:?} was written, and {late:?} after its commit a watch told {told:?}"
    );
    Ok(())
}
