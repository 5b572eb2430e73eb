//! The gateway that runs the follower's job, and the state that the job's tasks share.

use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::import::EtcdChanges;
use plinth_backup::Error;
use plinth_backup::jobs::{Claim, Env, WITHIN};
use plinth_client::RawCommit;
use plinth_system_config::backup::Following;
use plinth_types::Key;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::client::{Client, unusable};
use crate::renewers::Renewers;
use crate::state::{FollowJob, from_json, own_key};
use crate::translate::version;
use crate::writers::Writers;

pub(crate) struct Holder<'a> {
    pub(crate) env: &'a Env,
    pub(crate) claim: &'a Claim<'a, FollowJob>,
    pub(crate) following: &'a Following,
    pub(crate) etcd: &'a Client,
    /// Has every event before that is committed.
    pub(crate) changes: Mutex<EtcdChanges>,
    /// The revision that both the keys and `changes` have reached.
    pub(crate) applied: watch::Sender<i64>,
    pub(crate) writers: Mutex<Writers>,
    pub(crate) renewers: Mutex<Renewers>,
    /// Since when `writers` has seen etcd's revisions.
    pub(crate) began: Instant,
}

impl<'a> Holder<'a> {
    pub(crate) async fn start(
        env: &'a Env,
        claim: &'a Claim<'a, FollowJob>,
        following: &'a Following,
        etcd: &'a Client,
    ) -> Result<Holder<'a>, Error> {
        let latest = etcd.revision().await.map_err(unusable)?;
        let revision = version(claim.job().await.revision);
        let stored = env.database.get(&own_key("changes"), WITHIN).await?.value;
        let stored = stored.as_ref().and_then(from_json::<EtcdChanges>);
        let changes = stored.filter(|changes| changes.through <= revision);
        let changes = changes.unwrap_or_else(|| EtcdChanges::at(Key::default(), revision));

        Ok(Holder {
            env,
            claim,
            following,
            etcd,
            applied: watch::Sender::new(changes.through.0.cast_signed()),
            changes: Mutex::new(changes),
            writers: Mutex::new(Writers::after(latest)),
            renewers: Mutex::new(Renewers::new(Instant::now())),
            began: Instant::now(),
        })
    }

    /// Commits rows together with a change of the job. Fails if another gateway has taken the job.
    pub(crate) async fn commit(
        &self,
        commit: RawCommit,
        change: impl Fn(&mut FollowJob) + Send + Sync,
    ) -> Result<(), Error> {
        while !self.claim.begin().await?.commit(commit.clone(), &change).await? {}
        Ok(())
    }

    /// Returns true if the keys reach a revision in time.
    pub(crate) async fn reaches(&self, revision: i64, within: Duration) -> bool {
        let mut applied = self.applied.subscribe();
        timeout(within, applied.wait_for(|applied| *applied >= revision)).await.is_ok()
    }
}
