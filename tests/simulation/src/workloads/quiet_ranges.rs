//! Changes a few ranges early in a run, and then resumes watches of them from old versions while other keys churn.
//!
//! Only this workload writes these ranges, one commit at a time, so it knows every version at which each has changed:
//!
//! | the watch begins | it must |
//! |---|---|
//! | after the range's last change | be served, however old that version is |
//! | earlier | report every later change, or be refused because the next change has expired |

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, Request, header};
use plinth_api::gateway::{RangeChanges, TransactionAnswer};
use plinth_api::{ErrorCode, Problem};
use plinth_etcd::{WatchCreateRequest, WatchResponse};
use plinth_test_histories::model::{Missing, Refusal};
use plinth_types::{KeyRange, Version};
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use crate::cluster::ETCD_PORT;
use crate::scene::Scene;

/// The name under which a watch that misses a change is reported.
const HIDDEN: &str = "quiet_ranges: hidden change";
/// The name under which a wrong refusal is reported.
const REFUSED: &str = "quiet_ranges: refused";
/// The longest pause between two watches of a range, in milliseconds.
const WATCH_PAUSE_MS: usize = 2_000;
const WRITE_PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
enum Step {
    Put(&'static str),
    Delete(&'static str),
    DeleteRange,
}

/// The commits of each range. A deletion leaves no row whose version could show the change.
const SCRIPTS: [&[Step]; 4] = [
    &[Step::Put("a"), Step::Put("a")],
    &[Step::Put("a"), Step::Put("b"), Step::Delete("a")],
    &[Step::Put("a"), Step::Put("b"), Step::Delete("b")],
    &[Step::Put("a"), Step::Put("b"), Step::DeleteRange],
];

/// The result of a watch that did not fail.
#[derive(Debug)]
enum WatchOutcome {
    /// The versions of all events up to `through`.
    Served { events: Vec<Version>, through: Version },
    /// The cluster claims that the changes up to this version are gone.
    Refused(Version),
}

struct QuietRange<'a> {
    scene: &'a Scene,
    prefix: String,
    /// The version of each change, and when it was first sent.
    changes: Vec<(Version, Duration)>,
    /// True if the last change deletes the whole range.
    is_cleared: bool,
}

pub(super) async fn run(scene: Scene) {
    let ranges = SCRIPTS.into_iter().enumerate().map(|(number, script)| {
        let prefix = format!("quiet/{}/", 2 * number + 1);
        let is_cleared = matches!(script.last(), Some(Step::DeleteRange));
        QuietRange { scene: &scene, prefix, changes: Vec::new(), is_cleared }.run(script)
    });
    tokio::join!(biased; join_all(ranges.collect::<Vec<_>>()), churn(&scene));
}

/// Creates and deletes keys under the prefixes on both sides of every quiet range.
async fn churn(scene: &Scene) {
    for round in (1_u64..).take_while(|_| scene.is_working()) {
        let mutations = Vec::from_iter((0..=SCRIPTS.len()).flat_map(|number| {
            let key = |round| format!("quiet/{}/{round}", 2 * number);
            [
                json!({"set": {"key": key(round), "value": "churn"}}),
                json!({"clear": {"key": key(round - 1)}}),
            ]
        }));
        commit(scene, &json!({"mutations": mutations})).await;
        sleep(WRITE_PAUSE).await;
    }
}

async fn commit(scene: &Scene, transaction: &Json) -> Option<Version> {
    let body = transaction.to_string().into();
    let response = scene.any_gateway().post("/v1/transactions", body).await.ok();
    let response = response.filter(|it| it.status().is_success())?;
    Some(serde_json::from_slice::<TransactionAnswer>(response.body()).ok()?.version)
}

impl QuietRange<'_> {
    async fn run(mut self, script: &[Step]) {
        let scene = self.scene;
        for step in script {
            self.change(*step).await;
        }

        while scene.is_working() {
            let index =
                if scene.below(3) == 0 { script.len() - 1 } else { scene.below(script.len()) };
            let (after, _) = self.changes[index];
            let (outcome, missing) = match scene.below(3) {
                0 => (self.watch_etcd(after).await, Missing::Rows),
                _ => (self.watch(after).await, Missing::Changes),
            };
            match outcome {
                Ok(WatchOutcome::Served { events, through }) => {
                    self.check_events(after, events, through)
                }
                Ok(WatchOutcome::Refused(claimed)) => self.check_refusal(after, claimed, missing),
                Err(_) => {}
            }
            sleep(Duration::from_millis(scene.below(WATCH_PAUSE_MS) as u64)).await;
        }
    }

    fn range(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix.as_str().into())
    }

    /// Commits a step exactly once, unless the run ends first.
    async fn change(&mut self, step: Step) {
        let key = |name| format!("{}{name}", self.prefix);
        let id = format!("{}{}", self.prefix, self.changes.len()).replace('/', "-");
        let mutation = match step {
            Step::Put(name) => json!({"set": {"key": key(name), "value": id}}),
            Step::Delete(name) => json!({"clear": {"key": key(name)}}),
            Step::DeleteRange => json!({"clear_range": self.range()}),
        };
        let transaction = json!({"mutations": [mutation], "idempotency_id": id});

        let sent = self.scene.now();
        while self.scene.is_working() {
            if let Some(version) = commit(self.scene, &transaction).await {
                return self.changes.push((version, sent));
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    async fn watch(&self, after: Version) -> anyhow::Result<WatchOutcome> {
        let path = format!("/v1/keys?prefix={}&watch=ranges&after={after}&wait=0ms", self.prefix);
        let response = self.scene.any_gateway().request(Method::GET, &path, Bytes::new()).await?;
        if !response.status().is_success() {
            let problem: Problem = serde_json::from_slice(response.body())?;
            ensure!(problem.code == ErrorCode::HistoryGone, problem);
            let next = self.changes.iter().map(|(version, _)| *version).find(|it| *it > after);
            return Ok(WatchOutcome::Refused(problem.oldest_version().or(next).unwrap_or(after)));
        }

        let RangeChanges { changes, version } = serde_json::from_slice(response.body())?;
        Ok(WatchOutcome::Served {
            events: changes.iter().map(|it| it.version).collect(),
            through: version,
        })
    }

    async fn watch_etcd(&self, after: Version) -> anyhow::Result<WatchOutcome> {
        let KeyRange { from, to } = self.range();
        let create = WatchCreateRequest {
            key: from.0,
            range_end: to.context("the range has no end")?.0,
            start_revision: after.0 as i64 + 1,
            ..Default::default()
        };
        let body =
            format!("{}\n{}", json!({"create_request": create}), json!({"progress_request": {}}));
        let head = Request::post("/v3/watch").header(header::CONTENT_TYPE, "application/json");
        let request = head.header("grpc-timeout", "400m").body(body.into())?;
        let response = self.scene.any_gateway().at_port(ETCD_PORT).forward(request).await?;

        let (mut events, mut through) = (Vec::new(), after);
        for line in serde_json::Deserializer::from_slice(response.body()).into_iter::<Json>() {
            let Some(result) = line?.get_mut("result").map(Json::take) else { break };
            let message: WatchResponse = serde_json::from_value(result)?;
            if message.canceled {
                // Clients resume at `compact_revision`, and so skip every change before it.
                ensure!(message.compact_revision > 0, "{message:?}");
                self.scene.runtime.mark("quiet_ranges.compacted");
                return Ok(WatchOutcome::Refused(
                    Version(message.compact_revision as u64).minus(1),
                ));
            }
            if !message.created {
                let revisions =
                    message.events.iter().filter_map(|it| Some(it.kv.as_ref()?.mod_revision));
                let last = revisions.clone().next_back().or(message.header.map(|it| it.revision));
                through = through.max(Version(last.unwrap_or(0) as u64));
                events.extend(revisions.map(|it| Version(it as u64)));
            }
        }
        Ok(WatchOutcome::Served { events, through })
    }

    fn check_events(&self, after: Version, mut events: Vec<Version>, through: Version) {
        let versions = self.changes.iter().map(|(version, _)| *version);
        let expected: Vec<Version> = versions.filter(|it| after < *it && *it <= through).collect();
        events.dedup();
        if events != expected {
            let prefix = &self.prefix;
            let seen = format!(
                "a watch of {prefix} from {after} to {through} has events at {events:?}, not at {expected:?}"
            );
            self.scene.findings.report(HIDDEN, seen);
        }
        self.scene.runtime.mark("quiet_ranges.served");
    }

    /// A watch after `after` was refused, and the changes up to `claimed` are said to be gone.
    fn check_refusal(&self, after: Version, claimed: Version, missing: Missing) {
        // Invariant 14 requires the refusal if a manual recovery has moved versions past a loss boundary since.
        let has_recovered = !self.scene.history.record().forced.is_empty();
        if has_recovered && claimed >= after.next_loss_boundary() {
            return;
        }

        let skipped =
            self.changes.iter().rfind(|(version, _)| after < *version && *version <= claimed);
        let Some(&(version, latest_until)) = skipped else {
            let (prefix, changes) = (&self.prefix, &self.changes);
            let seen = format!(
                "a watch of {prefix} after {after} is refused up to {claimed}; it changed at {changes:?}"
            );
            return self.scene.findings.report(REFUSED, seen);
        };

        // `history_is_kept` decides whether the newest of the skipped changes may have expired.
        let refusal = Refusal {
            version: version.minus(1),
            missing,
            follows_clear: self.is_cleared,
            latest_until,
            at: self.scene.now(),
        };
        self.scene.history.record().refusals.push(refusal);
        self.scene.runtime.mark("quiet_ranges.expired");
    }
}
