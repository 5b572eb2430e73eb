//! Starts the follower's job, and has the operations behind the routes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_access::gatekeeper::Gatekeeper;
use plinth_api::follow::{FollowRequest, FollowStatus, SwitchRequest};
use plinth_api::{ErrorCode, Problem};
use plinth_backup::jobs::{Env, JobKind, Record, Rows, WITHIN};
use plinth_backup::{Agent, Error, JobRunner};
use plinth_client::{ClientError, Feature, RawCommit};
use plinth_etcd::{StatusRequest, StatusResponse};
use plinth_import::row::ImportRow;
use plinth_runtime::Scope;
use plinth_service::Context;
use plinth_system_config::backup::{BackupChange, EtcdSource, Following};
use plinth_system_config::{ANONYMOUS, SystemConfig};
use plinth_types::{Mutation, ServiceRef, Version};
use tokio::time::timeout;

use crate::client::{Client, unusable};
use crate::endpoint::Endpoint;
use crate::job::{self, Host};
use crate::rules::{Event, Stage};
use crate::state::{self, FollowJob, Switch, own_rows};
use crate::translate::version;
use crate::upstream::Upstream;
use crate::{accounts, alarms};

/// Earlier releases of etcd may report a watch's progress before its events, or never.
const OLDEST_ETCD: [u32; 3] = [3, 5, 13];
const MAX_ENDPOINTS: usize = 9;

/// An etcd that has responded, and can be followed.
pub struct Source {
    /// Its current revision.
    pub revision: Version,
    cluster: u64,
}

/// A gateway's part in following an etcd.
pub struct Follower {
    env: Arc<Env>,
    scope: Scope,
    backups: Arc<Agent>,
    upstream: Mutex<Option<Arc<Upstream>>>,
}

impl Follower {
    /// Takes part in the job until the service ends. `directory` takes the temporary file of a
    /// snapshot; if it is empty, the system's does.
    pub fn start(
        context: &Context,
        backups: Arc<Agent>,
        runner: &JobRunner,
        gatekeeper: Arc<Gatekeeper>,
        directory: &Path,
    ) -> Arc<Follower> {
        let scope = context.scope().clone();
        let is_unset = directory.as_os_str().is_empty();
        let directory: PathBuf = if is_unset { std::env::temp_dir() } else { directory.into() };
        let host = Arc::new(Host { scope: scope.clone(), gatekeeper, directory });
        runner.supervise::<FollowJob>(&scope, JobKind::Follow, move |env, claim| {
            let host = Arc::clone(&host);
            Box::pin(async move { job::run(&host, env, claim).await })
        });

        let env = Arc::clone(runner.env());
        let sweep = alarms::sweep(Arc::clone(&env), scope.clone(), Arc::clone(&backups));
        drop(scope.spawn("disarming etcd's late alarms", sweep));
        let follower = Arc::new(Follower { env, scope, backups, upstream: Mutex::default() });
        let releasing = Arc::clone(&follower);
        drop(follower.scope.spawn("releasing etcd", async move {
            loop {
                releasing.until_forwarding().await;
                releasing.env.await_config(|config| forwarded(config).is_none()).await;
                *releasing.upstream.lock() = None;
            }
        }));
        follower
    }

    /// Returns the way to etcd, while this gateway's configuration tells it to forward.
    pub fn upstream(&self) -> Option<Arc<Upstream>> {
        let topology = self.env.database.topology()?;
        let following = forwarded(&topology.live.recorded.config)?;

        let mut known = self.upstream.lock();
        known.take_if(|upstream| upstream.following != *following);
        let start = || Upstream::start(&self.env, &self.scope, following);
        Some(Arc::clone(known.get_or_insert_with(start)))
    }

    /// Waits until this gateway's configuration tells it to forward.
    pub async fn until_forwarding(&self) {
        let mut layouts = self.env.database.layouts();
        let forwards = layouts.wait_for(|topology| {
            topology.as_ref().is_some_and(|it| forwarded(&it.live.recorded.config).is_some())
        });
        if forwards.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the state as it was read last, or `None` if the cluster has no etcd. Never waits.
    #[must_use]
    pub fn last_status(&self) -> Option<FollowStatus> {
        let topology = self.env.database.topology().filter(|it| it.backups().etcd.is_some())?;
        state::status(&self.backups.last_rows(), topology.backups(), self.env.runtime.unix_ms())
    }

    /// Returns the current state.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn status(&self) -> Result<Option<FollowStatus>, Error> {
        if self.env.topology()?.backups().etcd.is_none() {
            return Ok(None);
        }
        let rows = Rows::read(&self.env).await?;
        Ok(state::status(&rows, self.env.topology()?.backups(), self.env.runtime.unix_ms()))
    }

    /// Returns the revision at which etcd had the keys that the cluster has at a recent version, or
    /// `None` unless the cluster follows an etcd.
    ///
    /// # Errors
    /// The keys are between two revisions, or the cluster is unavailable.
    pub async fn revision_at(&self, at: Version) -> Result<Option<Version>, Error> {
        if self.env.topology()?.backups().following().is_none() {
            return Ok(None);
        }
        let row = self.env.database.get_raw(&JobKind::Follow.key(), at, WITHIN).await?;
        match row.as_ref().and_then(state::from_json::<Record<FollowJob>>) {
            Some(record) if record.job.is_consistent() => Ok(Some(version(record.job.revision))),
            _ => {
                let detail = "the cluster is still loading etcd's keys; see `plinth follow`";
                Err(ClientError::Refused(Box::new(Problem::new(ErrorCode::NotReady, detail)))
                    .into())
            }
        }
    }

    /// Checks a request, and contacts its etcd. Changes nothing.
    ///
    /// # Errors
    /// This gateway cannot use that etcd, or following it would expose its keys.
    pub async fn inspect(&self, request: &FollowRequest) -> Result<Source, Error> {
        self.env.database.require(Feature::Following)?;
        let source = request.source.clone();
        self.env.runtime.unblock(move || check_source(&source)).await.map_err(Error::Settings)?;

        // Nothing is retried here, so an unreachable etcd is the request's fault.
        let refused = |error| Error::Refused(unusable(error).to_string());
        let etcd = Client::new(&self.env.runtime, &self.scope, &request.source, None);
        let connection = etcd.shared().await.map_err(refused)?;
        let header = etcd.probe(&connection).await.map_err(refused)?;
        let method = "/etcdserverpb.Maintenance/Status";
        let status: StatusResponse = etcd.call(method, &StatusRequest {}).await.map_err(refused)?;

        let release = status.version.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        if release.lt(OLDEST_ETCD) {
            return Err(Error::Refused(format!(
                "etcd has the version {}, but following needs 3.5.13; upgrade it, or use `plinth import`",
                status.version
            )));
        }

        let has_credentials =
            request.source.user.is_some() || request.source.certificate_file.is_some();
        if has_credentials
            && !request.no_users
            && !accounts::stamp(&etcd).await?.is_enabled
            && serves_anyone(&self.env.topology()?.live.recorded.config)
        {
            return Err(Error::Refused(
                "etcd requires credentials, but this cluster does not: the keys would be open to anyone who reaches a \
                 gateway; first run `plinth users add`, or start the nodes with --etcd-client-ca; or accept that with --no-users"
                    .to_owned(),
            ));
        }
        Ok(Source { revision: version(header.revision), cluster: header.cluster_id })
    }

    /// Returns the name of the import that follows an etcd, if there is one.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn import_id(&self) -> Result<Option<String>, Error> {
        let version = self.env.database.read_version(WITHIN).await?;
        let import = ImportRow::read(&self.env.database, version, WITHIN).await?;
        Ok(import.filter(|import| import.is_followed).map(|import| import.id))
    }

    /// Makes the import with this name follow an etcd. If it does already, changes the way there.
    ///
    /// # Errors
    /// The import has ended or follows another etcd, or the cluster is unavailable.
    pub async fn follow(
        &self,
        id: &str,
        request: FollowRequest,
        source: &Source,
    ) -> Result<(), Error> {
        let database = &self.env.database;
        let fence = loop {
            let version = database.read_version(WITHIN).await?;
            let import = ImportRow::read(database, version, WITHIN).await?;
            let import = import.filter(|import| import.id == id && !import.is_finished);
            let mut import = import.ok_or_else(|| refusal("the import has ended meanwhile"))?;
            let fence = import.fence.clone().unwrap_or_default();

            let previous = Switch::read_at(&self.env, version).await?;
            match previous.as_ref().filter(|switch| switch.id == id) {
                Some(switch) if switch.cluster == source.cluster => break fence,
                Some(_) => {
                    let why = "the cluster follows another etcd; first run `plinth follow --stop`";
                    return Err(refusal(why));
                }
                None => {}
            }

            let mut commit = RawCommit::default();
            commit.mutations.push(Mutation::ClearRange(own_rows("")));
            import.is_followed = true;
            import.store(&mut commit);
            self.first_switch(id, source, previous).store(&mut commit);
            self.try_commit(version, commit).await?;
        };

        let following = Following {
            id: id.to_owned(),
            fence,
            source: request.source,
            cluster: source.cluster,
            copies_users: !request.no_users,
            is_forwarding: false,
        };
        self.backups.order(BackupChange::FollowEtcd(Box::new(following))).await?;

        // The response should show the change, which is in force even if the layout is late.
        let is_known = |config: &SystemConfig<ServiceRef>| {
            config.backups.etcd.as_ref().is_some_and(|following| following.id == id)
        };
        let _ = timeout(WITHIN, self.env.await_config(is_known)).await;
        Ok(())
    }

    fn first_switch(&self, id: &str, source: &Source, previous: Option<Switch>) -> Switch {
        let mut abandoned = previous.map(|switch| switch.abandoned).unwrap_or_default();
        abandoned.retain(|alarms| self.env.runtime.unix_ms() < alarms.until_ms);
        Switch {
            id: id.to_owned(),
            cluster: source.cluster,
            stage: Stage::Forwarding,
            attempt: 0,
            alarms: self.env.runtime.random_u64() >> 1,
            is_forced: false,
            refusal: None,
            completed: Version::ZERO,
            abandoned,
        }
    }

    /// Returns false if the rows must be read again.
    async fn try_commit(&self, version: Version, commit: RawCommit) -> Result<bool, Error> {
        match self.env.database.commit_rows(version, commit, WITHIN).await {
            Ok(_) => Ok(true),
            Err(ClientError::Conflict | ClientError::TooOld) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Requests the switch, joins the one in progress, or cancels it. The job takes the steps.
    ///
    /// # Errors
    /// The reason why the switch is not possible, or can no longer be cancelled.
    pub async fn switch(&self, request: SwitchRequest) -> Result<(), Error> {
        let following = self.env.topology()?.backups().etcd.clone();
        let following = following.ok_or_else(|| refusal("the cluster follows no etcd"))?;
        let event = if request.cancel { Event::Cancel } else { Event::Request };
        loop {
            let version = self.env.database.read_version(WITHIN).await?;
            let switch = Switch::read_at(&self.env, version).await?;
            let switch = switch.filter(|it| it.id == following.id).ok_or(Error::Superseded)?;
            let next = match (switch.after(event), switch.stage) {
                (Some(next), _) => next,
                (None, Stage::Stopped) => return Err(refusal("the cluster follows no etcd")),
                (None, Stage::Opened(_)) if request.cancel => {
                    return Err(refusal("the switch is complete, and can no longer be cancelled"));
                }
                (None, Stage::Forwarding) if !request.dry_run => {
                    return self.disarm(&following, &switch).await;
                }
                (None, _) => return Ok(()),
            };

            if !request.cancel {
                self.check_request(&following, &request).await?;
            }
            if request.dry_run {
                return Ok(());
            }
            let mut commit = RawCommit::default();
            let refusal = request.cancel.then(|| "an operator has cancelled it".to_owned());
            Switch { is_forced: request.force, refusal, ..next }.store(&mut commit);
            if self.try_commit(version, commit).await? && !request.cancel {
                return Ok(());
            }
        }
    }

    /// Makes the checks that need no job. The job repeats them with newer facts.
    async fn check_request(
        &self,
        following: &Following,
        request: &SwitchRequest,
    ) -> Result<(), Error> {
        let record = state::job_record(&Rows::read(&self.env).await?, &following.id);
        if let Some(error) = record.error {
            return Err(refusal(&format!("the copy is not current: {}", error.message)));
        }

        let mut why = record.job.refusal(request.force, self.env.runtime.unix_ms());
        if request.dry_run && !request.force {
            why = why.or(record.job.renewal_obstacle);
        }
        match why {
            Some(why) => Err(Error::Refused(why)),
            None => Ok(()),
        }
    }

    /// Lets etcd accept writes again without waiting for the job, whose gateway may be dead.
    async fn disarm(&self, following: &Following, switch: &Switch) -> Result<(), Error> {
        if switch.attempt == 0 {
            return Ok(());
        }
        let cluster = Some(following.cluster);
        let etcd = Client::new(&self.env.runtime, &self.scope, &following.source, cluster);
        alarms::disarm(&etcd, &switch.alarm_members()).await.map_err(|error| {
            Error::Refused(format!(
                "no switch is in progress any more, but etcd may still refuse writes: {error}; once it is back, check \
                 `etcdctl alarm list`"
            ))
        })
    }

    /// Ends the following, or after the switch the looking for changes in etcd. Before the switch,
    /// the import stays unfinished, so clients that still use this cluster get errors and no empty store.
    ///
    /// # Errors
    /// The cluster is unavailable, or etcd may have kept the alarm of a switch.
    pub async fn stop(&self) -> Result<(), Error> {
        let database = &self.env.database;
        let switch = loop {
            let version = database.read_version(WITHIN).await?;
            let Some(switch) = Switch::read_at(&self.env, version).await? else { return Ok(()) };
            let Some(mut stopped) = switch.after(Event::Stop) else { break switch };

            // The configuration is about to forget the way to etcd.
            if let Some(following) = self.env.topology()?.backups().etcd.clone() {
                let alarms = stopped.failed_alarms(&following.source, self.env.runtime.unix_ms());
                stopped.abandoned.extend(alarms);
            }

            // Without its row, the job can commit nothing more.
            let mut commit = RawCommit::default();
            commit.mutations.push(Mutation::Clear { key: JobKind::Follow.key() });
            commit.mutations.push(Mutation::ClearRange(own_rows("")));
            stopped.store(&mut commit);
            let import = ImportRow::read(database, version, WITHIN).await?;
            if let Some(mut import) = import.filter(|import| import.id == switch.id) {
                import.is_followed = false;
                import.store(&mut commit);
            }
            self.try_commit(version, commit).await?;
        };

        let following = self.env.topology()?.backups().etcd.clone();
        let mut disarmed = Ok(());
        match (following.filter(|following| following.id == switch.id), switch.stage) {
            (Some(following), Stage::Stopped) => disarmed = self.disarm(&following, &switch).await,
            // The job may not have lifted the fence yet.
            (Some(following), _) => {
                let lift = BackupChange::end_import(&following.fence, switch.completed);
                self.backups.order(lift).await?;
            }
            (None, _) => {}
        }
        self.backups.order(BackupChange::ForgetEtcd(switch.id)).await?;

        // The caller's next request should not be told that the cluster still follows.
        let _ =
            timeout(WITHIN, self.env.await_config(|config| config.backups.etcd.is_none())).await;
        disarmed
    }
}

fn refusal(why: &str) -> Error {
    Error::Refused(why.to_owned())
}

fn forwarded(config: &SystemConfig<ServiceRef>) -> Option<&Following> {
    config.backups.following().filter(|following| following.is_forwarding)
}

fn serves_anyone(config: &SystemConfig<ServiceRef>) -> bool {
    let mut users = config.users.iter();
    config.is_open() || users.any(|(name, it)| name.as_str() == ANONYMOUS && !it.grants.is_empty())
}

/// Checks the settings, and that this gateway can read the certificates.
fn check_source(source: &EtcdSource) -> Result<(), String> {
    if !(1..=MAX_ENDPOINTS).contains(&source.endpoints.len()) {
        return Err(format!("etcd needs 1 to {MAX_ENDPOINTS} endpoints"));
    }
    if source.certificate_file.is_some() != source.key_file.is_some()
        || source.user.is_some() != source.password_file.is_some()
    {
        return Err("a certificate needs its key, and a user its password".to_owned());
    }

    let files =
        [&source.ca_file, &source.certificate_file, &source.key_file, &source.password_file];
    if files.into_iter().flatten().any(|file| Path::new(file).is_relative()) {
        return Err("the files for etcd must have absolute paths".to_owned());
    }
    for url in &source.endpoints {
        Endpoint::new(url, source).map_err(|error| format!("{error:#}"))?;
    }
    Ok(())
}
