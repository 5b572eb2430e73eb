//! Forwards a gateway's calls to etcd, and confirms each result by the [rules](crate::rules).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_backup::Error;
use plinth_backup::jobs::{Env, JobKind, Record, WITHIN};
use plinth_etcd::{Code, Status};
use plinth_grpc::{CallError, Responses};
use plinth_runtime::Scope;
use plinth_system_config::backup::Following;
use plinth_types::Key;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::accounts;
use crate::client::{Client, has_status, status_of};
use crate::freshness::{STALE_USERS, UserFreshness};
use crate::rules::{Outcome, Stage, Verdict, judge};
use crate::state::{AuthStamp, FollowJob, Switch, from_json, own_key, set_json};
use crate::writers::Report;

/// The pause between two reads of the stage for the streams, and between two reports.
const POLL: Duration = Duration::from_millis(200);
/// The pause between two reads of the stage for a call that waits.
const HELD_POLL: Duration = Duration::from_millis(10);
/// A gateway that has not read the stage for this long sends nothing to etcd until it has.
const FRESH: Duration = Duration::from_secs(1);
/// The pause between two probes of the member that gets the calls.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two comparisons of etcd's users with the copy. etcd serves each through its log.
const USERS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a call waits for a comparison that finds the copy current.
const USERS_WAIT: Duration = Duration::from_secs(5);
/// How often, and how long, a call is sent again while the alarm of a cancelled switch remains.
const RESEND_PAUSE: Duration = Duration::from_millis(50);
const RESEND_TIME: Duration = Duration::from_secs(5);
/// How far etcd may send ahead on a forwarded stream. There may be thousands, with slow clients.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Why a forwarded stream, or a call that waits in etcd, must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The cluster has taken over at this revision of etcd, and this gateway serves.
    Switched(i64),
    /// This gateway cannot tell whether etcd still serves, or the move was given up.
    Unconfirmed,
}

/// A forwarded stream. Dropping it cancels the call in etcd.
pub struct EtcdStream {
    responses: Responses,
    silence: BoxFuture<'static, CallError>,
}

impl EtcdStream {
    /// Waits for the next message, or returns `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// The call fails, or its member stops serving. The stream must not be used afterwards.
    pub async fn next<Response: Message + Default>(
        &mut self,
    ) -> Result<Option<Response>, CallError> {
        tokio::select! {
            biased;
            next = self.responses.try_next::<Response>() => next,
            error = &mut self.silence => Err(CallError::Transport(error.into())),
        }
    }

    /// Queues another request.
    ///
    /// # Errors
    /// The call has ended.
    pub fn send(&mut self, request: &impl Message) -> Result<(), CallError> {
        Ok(self.responses.send(request)?)
    }
}

/// A gateway's way to the etcd that its cluster follows.
pub struct Upstream {
    env: Arc<Env>,
    pub(crate) following: Following,
    /// Makes calls whose results nobody confirms.
    pub etcd: Client,
    /// When the last read of the stage began that found etcd serving.
    confirmed: Mutex<Option<Instant>>,
    ending: watch::Sender<Option<Ending>>,
    /// The time up to which the copy of the users has every change in etcd.
    users_copied: watch::Sender<Option<Instant>>,
    report: Mutex<Report>,
}

impl Upstream {
    /// Starts the tasks that poll the stage and probe etcd. They end with the last reference.
    pub(crate) fn start(env: &Arc<Env>, scope: &Scope, following: &Following) -> Arc<Upstream> {
        let upstream = Arc::new(Upstream {
            env: Arc::clone(env),
            following: following.clone(),
            etcd: Client::new(&env.runtime, scope, &following.source, Some(following.cluster)),
            confirmed: Mutex::default(),
            ending: watch::Sender::new(None),
            users_copied: watch::Sender::new(None),
            report: Mutex::default(),
        });
        drop(scope.spawn("confirming that etcd serves", poll_stage(Arc::downgrade(&upstream))));
        drop(scope.spawn("probing etcd", probe_member(Arc::downgrade(&upstream))));
        if following.copies_users {
            drop(scope.spawn("comparing etcd's users", compare_users(Arc::downgrade(&upstream))));
        }
        upstream
    }

    /// Confirms that callers may be admitted by the copied users.
    ///
    /// # Errors
    /// The copy may have lacked a change, such as a revocation, for too long.
    pub async fn confirm_users(&self) -> Result<(), Status> {
        let is_fresh =
            |copied: &Option<Instant>| copied.is_some_and(|at| at.elapsed() < STALE_USERS);
        if !self.following.copies_users || is_fresh(&self.users_copied.borrow()) {
            return Ok(());
        }

        // After the switch, the users are the cluster's own.
        let mut copied = self.users_copied.subscribe();
        let becomes_fresh = async { timeout(USERS_WAIT, copied.wait_for(is_fresh)).await.is_ok() };
        let is_confirmed = tokio::select! {
            biased;
            ending = self.until_ended() => match ending {
                Ending::Switched(_) => true,
                Ending::Unconfirmed => return Err(Upstream::unconfirmed()),
            },
            has_become_fresh = becomes_fresh => has_become_fresh,
        };
        if is_confirmed {
            return Ok(());
        }
        let message = "plinth: etcd is unreachable, or its latest users are not copied yet; see `plinth follow`";
        Err(Status::new(Code::Unavailable, message))
    }

    /// Returns the state of etcd's users, and that of the copy.
    async fn user_stamps(&self) -> Result<(AuthStamp, Option<AuthStamp>), Error> {
        let row = self.env.database.get(&JobKind::Follow.key(), WITHIN).await?.value;
        let record = row.as_ref().and_then(from_json::<Record<FollowJob>>);
        Ok((accounts::stamp(&self.etcd).await?, record.and_then(|record| record.job.accounts)))
    }

    /// Reads the stage. If the cluster has opened, returns only once this gateway serves.
    async fn stage(&self) -> Result<Stage, Error> {
        let began = Instant::now();
        let stage = Switch::read(&self.env, &self.following.id).await?.stage;
        let is_served = matches!(stage, Stage::Forwarding | Stage::Requested);
        *self.confirmed.lock() = is_served.then_some(began);

        self.publish(match stage {
            Stage::Opened(last) => {
                self.env.await_config(|config| config.backups.following().is_none()).await;
                Some(Ending::Switched(last))
            }
            Stage::Stopped => Some(Ending::Unconfirmed),
            Stage::Forwarding | Stage::Requested | Stage::Closing => None,
        });
        Ok(stage)
    }

    fn publish(&self, ending: Option<Ending>) {
        self.ending.send_if_modified(|known| {
            let is_final = matches!(known, Some(Ending::Switched(_)));
            !is_final && std::mem::replace(known, ending) != ending
        });
    }

    /// Waits while a switch is undecided. Returns true if etcd serves, and false if the cluster does.
    /// This only spares etcd calls that could not be confirmed.
    ///
    /// # Errors
    /// The gateway cannot read the stage, or the move was given up.
    pub async fn is_serving(&self) -> Result<bool, Status> {
        if self.confirmed.lock().is_some_and(|at| at.elapsed() < FRESH) {
            return Ok(true);
        }
        loop {
            match self.stage().await {
                Ok(Stage::Forwarding | Stage::Requested) => return Ok(true),
                Ok(Stage::Opened(_)) => return Ok(false),
                Ok(Stage::Closing) => sleep(HELD_POLL).await,
                Ok(Stage::Stopped) | Err(_) => return Err(Upstream::unconfirmed()),
            }
        }
    }

    /// Returns the error of a call that has changed nothing, and should go to another gateway.
    #[must_use]
    pub fn unconfirmed() -> Status {
        let message = "plinth: this gateway cannot confirm that etcd still serves; retry, or use another gateway";
        Status::new(Code::Unavailable, message)
    }

    /// Waits until streams must end.
    pub async fn until_ended(&self) -> Ending {
        let mut endings = self.ending.subscribe();
        let ending = endings.wait_for(Option::is_some).await.ok().and_then(|ending| *ending);
        ending.unwrap_or(Ending::Unconfirmed)
    }

    /// Sends a unary call to etcd. Returns its response, or `None` if the call must run in this
    /// cluster instead. `if_failed` is the outcome of an error, and `outcome` tells that of a response.
    ///
    /// # Errors
    /// etcd's own error, or a timeout if the call may have had an effect that cannot be confirmed.
    pub async fn forward<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
        if_failed: Outcome,
        outcome: fn(&Response) -> Option<Outcome>,
    ) -> Result<Option<Response>, Status> {
        let mut first_refusal = None;
        loop {
            // Renewals continue during a switch, or a long one would let leases expire in etcd.
            if if_failed != Outcome::Renewed && !self.is_serving().await? {
                return Ok(None);
            }

            // A lock may wait for days. Once the cluster serves, it waits there instead.
            let result = tokio::select! {
                biased;
                result = self.send::<Response>(method, request) => result,
                ending = self.until_ended(), if if_failed != Outcome::Unrepeatable => {
                    return if ending == Ending::Unconfirmed { Err(Status::TIMEOUT) } else { Ok(None) };
                }
            };
            let outcome = match &result {
                Ok(response) => outcome(response).unwrap_or(if_failed),
                Err(error) if has_status(error, &Status::CORRUPT) => Outcome::Fenced,
                Err(_) => if_failed,
            };

            match self.settle(outcome).await? {
                Verdict::RunHere => return Ok(None),
                Verdict::Resend
                    if first_refusal.get_or_insert_with(Instant::now).elapsed() < RESEND_TIME =>
                {
                    sleep(RESEND_PAUSE).await;
                }
                Verdict::Deliver | Verdict::Resend => return result.map(Some).map_err(status_of),
                Verdict::Unknown | Verdict::Wait => return Err(Status::TIMEOUT),
            }
        }
    }

    async fn send<Response: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let connection = self.etcd.shared().await?;
        let result = tokio::select! {
            biased;
            result = self.etcd.call_on::<Response>(&connection, method, request) => result,
            error = self.etcd.until_silent(&connection) => Err(CallError::Transport(error.into())),
        };
        if matches!(result, Err(CallError::Transport(_))) {
            self.etcd.leave(&connection).await;
        }
        result
    }

    /// Decides about a response that etcd has already sent.
    async fn settle(&self, outcome: Outcome) -> Result<Verdict, Status> {
        if let Outcome::Changed(revision) = outcome {
            self.report.lock().revisions.push(revision);
        }
        if self.env.runtime.fault("follow.acknowledges_unconfirmed") {
            return Ok(Verdict::Deliver);
        }

        loop {
            match judge(self.stage().await.map_err(|_| Status::TIMEOUT)?, outcome) {
                Verdict::Wait => sleep(HELD_POLL).await,
                verdict => return Ok(verdict),
            }
        }
    }

    /// Opens a stream on a connection of its own, so that a slow client delays no other.
    ///
    /// # Errors
    /// No member responds.
    pub async fn open(
        self: &Arc<Upstream>,
        method: &str,
        first: &impl Message,
        is_only_request: bool,
    ) -> Result<EtcdStream, CallError> {
        let connection = self.etcd.connect(STREAM_WINDOW_BYTES).await?;
        let responses = self.etcd.open_on(&connection, method, first, is_only_request).await?;
        let upstream = Arc::clone(self);
        let silence = Box::pin(async move { upstream.etcd.until_silent(&connection).await });
        Ok(EtcdStream { responses, silence })
    }

    /// Confirms the first message of a stream that only reads. Returns false if the call must run in
    /// this cluster instead.
    ///
    /// # Errors
    /// The gateway cannot read the stage.
    pub async fn confirm_read(&self) -> Result<bool, Status> {
        Ok(self.settle(Outcome::Repeatable).await? == Verdict::Deliver)
    }

    /// Returns false if callers are admitted by the cluster's own users, which say nothing about etcd's.
    #[must_use]
    pub const fn copies_users(&self) -> bool {
        self.following.copies_users
    }

    /// Claims the write that etcd will make for a contender of a lock or an election.
    pub fn note_contender(&self, key: Key) {
        self.report.lock().contenders.insert(key);
    }

    /// Claims the beginning of a lease's TTL, by a forwarded grant or renewal.
    pub fn note_renewal(&self, id: i64) {
        self.report.lock().renewals.insert(id);
    }

    /// Counts a call that etcd has accepted, and that this cluster would have refused.
    pub fn note_refusal(&self, reason: String) {
        let mut report = self.report.lock();
        report.refused_calls += 1;
        report.refused_call = Some(reason);
    }

    /// Stores the report for the job. If that fails, its revisions count as direct writes.
    async fn send_report(&self) -> Result<(), Error> {
        let report = std::mem::take(&mut *self.report.lock());
        if report == Report::default() {
            return Ok(());
        }
        let key = own_key(&format!("report/{}", self.env.random_id()));
        let (database, row) = (&self.env.database, set_json(key, &report));
        let version = database.read_version(WITHIN).await?;
        database.commit_raw(version, Vec::new(), vec![row], WITHIN).await?;
        Ok(())
    }
}

/// Ends the streams once the cluster has opened, and while the stage cannot be read.
async fn poll_stage(upstream: Weak<Upstream>) {
    while let Some(upstream) = upstream.upgrade() {
        match upstream.stage().await {
            Ok(Stage::Opened(_) | Stage::Stopped) => return,
            Ok(_) => drop(upstream.send_report().await),
            Err(_) => upstream.publish(Some(Ending::Unconfirmed)),
        }
        drop(upstream);
        sleep(POLL).await;
    }
}

/// Leaves a member that has lost its leader. Callers give up too early to notice that.
async fn probe_member(upstream: Weak<Upstream>) {
    while let Some(upstream) = upstream.upgrade() {
        let _ = upstream.etcd.revision().await;
        drop(upstream);
        sleep(PROBE_INTERVAL).await;
    }
}

/// Keeps finding out up to which time the copy of the users is complete.
async fn compare_users(upstream: Weak<Upstream>) {
    let mut freshness = UserFreshness::default();
    while let Some(upstream) = upstream.upgrade() {
        let asked = Instant::now();
        if let Ok(Ok((etcd, copied))) = timeout(USERS_WAIT, upstream.user_stamps()).await
            && let Some(reached) = freshness.observe(asked, etcd, copied)
        {
            upstream.users_copied.send_replace(Some(reached));
        }
        drop(upstream);
        sleep(USERS_INTERVAL).await;
    }
}
