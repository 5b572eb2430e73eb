//! The current topology, as the director reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::director::LiveLayout;
use plinth_api::layout_updates::{LAYOUT_UPDATE, LayoutUpdateQuery};
use plinth_api::{CallError, ErrorCode, Nothing, Problem, Target, coordinator};
use plinth_runtime::Scope;
use plinth_service::{KnownCoordinators, Peers};
use plinth_system_config::backup::{Backups, Fence};
use plinth_system_config::{Feature, SERVED_LEVEL, Service, SystemConfig};
use plinth_types::{Epoch, KeyRange, Pid, Tag};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::error::ClientError;

/// How long the director may hold a long poll.
const POLL: Duration = Duration::from_secs(10);
/// How long a coordinator may take to say who the director is.
const ASK: Duration = Duration::from_millis(500);
/// How long a peer is waited for before the layout is doubted.
const PATIENCE: Duration = Duration::from_millis(400);
/// Between two attempts, while nobody answers.
const PAUSE: Duration = Duration::from_millis(10);
/// How long a recovering director may hold a request for its first layout. Less than [`ASK`], which means silence.
const FIRST_LAYOUT: Duration = Duration::from_millis(250);
/// How long a coordinator may take before another one is asked as well.
const HEDGE: Duration = Duration::from_millis(50);
/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// The services of the current epoch.
#[derive(Clone, Debug)]
pub struct Topology {
    /// The director's account.
    pub live: LiveLayout,
}

impl Topology {
    /// The epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.live.config.layout.epoch
    }

    /// Returns the cluster's backup settings, and where its keys came from.
    #[must_use]
    pub fn backups(&self) -> &Backups {
        &self.live.recorded.config.backups
    }

    /// Returns the fence of the restore, import or standby that owns some of the keys.
    #[must_use]
    pub fn fence(&self) -> Option<&Fence> {
        self.backups().fence.as_ref()
    }

    /// Returns true if the cluster is a standby.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        matches!(self.fence(), Some(Fence::Standby { .. }))
    }

    /// The commit proxy that the random number `affinity` selects: each client keeps to one, and all of them
    /// have their share. None where none runs.
    #[must_use]
    pub fn commit_proxy(&self, affinity: u64) -> Option<&Pid> {
        let count = u64::try_from(self.commit_proxies().count()).unwrap_or(u64::MAX).max(1);
        self.commit_proxies().nth(usize::try_from(affinity % count).unwrap_or(0))
    }

    /// Returns the running commit proxies, in the same order for every client.
    pub(crate) fn commit_proxies(&self) -> impl Iterator<Item = &Pid> {
        self.live.config.layout.commit_proxies.iter().filter_map(up)
    }

    /// The storages that run and hold a tag.
    pub fn storages(&self, tag: Tag) -> impl Iterator<Item = &Pid> {
        self.live.config.layout.team(tag).iter().filter_map(|member| up(&member.service))
    }

    /// Returns true if every shard of `range` has a running storage.
    pub(crate) fn serves(&self, range: &KeyRange) -> bool {
        self.live.recorded.shards.within(range).all(|(_, tag)| self.storages(tag).next().is_some())
    }

    /// Every storage that runs.
    #[must_use]
    pub fn all_storages(&self) -> BTreeSet<Target> {
        let members = self.live.config.layout.storage_teams.iter().flat_map(|team| &team.members);
        members.filter_map(|member| up(&member.service)).map(Target::from).collect()
    }

    /// Which tag a key belongs to.
    #[must_use]
    pub fn tag_of(&self, key: &[u8]) -> Option<Tag> {
        self.live.recorded.shards.tag_of(key)
    }

    /// Returns true if a feature of the cluster's format level is in effect.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.live.recorded.config.supports(feature)
    }

    /// Refuses a cluster of an earlier release whose configuration this release would misread.
    ///
    /// A cluster that accepts no commits yet passes, because its first recovery may be about to migrate it.
    pub(crate) fn check_level(&self) -> Result<(), ClientError> {
        let level = self.live.recorded.config.format_level;
        if !self.live.accepting_commits || level >= SERVED_LEVEL {
            return Ok(());
        }

        let detail = format!(
            "the cluster is at format level {level}, and this client needs {SERVED_LEVEL}: once every node runs \
             release 0.5.0, run `plinth config raise {SERVED_LEVEL}`"
        );
        Err(ClientError::Refused(Box::new(Problem::new(ErrorCode::Unsatisfiable, detail))))
    }

    /// The shards that a range touches, each with its part of the range, in key order.
    #[must_use]
    pub fn within(&self, range: &KeyRange) -> BTreeMap<KeyRange, Tag> {
        self.live.recorded.shards.within(range).collect()
    }
}

fn up(service: &Service) -> Option<&Pid> {
    match service {
        Service::Up(pid) => Some(pid),
        Service::Down(_) => None,
    }
}

/// The newest layout that is known, and the way to doubt it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Followed {
    newest: watch::Receiver<Option<Arc<Topology>>>,
    doubt: Arc<Notify>,
    /// The address of the director that was asked last. It is marked as changed with every doubt.
    director: watch::Sender<Option<String>>,
    /// Notified whenever a coordinator is asked for the director.
    pub(crate) searching: Arc<Notify>,
    /// True for the client that restores the cluster. All others are refused until it has finished.
    pub(crate) is_restorer: bool,
}

impl Followed {
    /// The newest layout; none while no director has told one.
    #[must_use]
    pub fn newest(&self) -> Option<Arc<Topology>> {
        self.newest.borrow().clone()
    }

    /// Applies a short function to the newest layout, without cloning it.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&Topology) -> T) -> Option<T> {
        self.newest.borrow().as_deref().map(look)
    }

    /// A view that changes with each newer layout.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Topology>>> {
        self.newest.clone()
    }

    /// Says that peers do not answer as the layout promises: the coordinators are asked at once
    /// whether its director is still the latest. A director that is frozen or cut off would
    /// otherwise be believed for as long as a poll lasts.
    pub fn doubt(&self) {
        self.doubt.notify_one();
        self.director.send_modify(|_| {});
    }

    /// Returns the address of the director that was asked last. It changes whenever the layout is doubted or requested anew.
    pub(crate) fn doubted_director(&self) -> watch::Receiver<Option<String>> {
        self.director.subscribe()
    }

    /// Waits until an epoch is over. Meant for callers that wait for a peer of that epoch: while nothing
    /// comes, the layout is doubted every so often.
    pub async fn superseded(&self, epoch: Epoch) {
        let mut newest = self.watch();
        loop {
            let over = newest.wait_for(|newest| {
                newest.as_ref().is_some_and(|topology| topology.epoch() > epoch)
            });
            // The inner error is the follower's end, and with it the service's.
            if timeout(PATIENCE, over).await.is_ok() {
                return;
            }
            self.doubt();
        }
    }
}

/// Follows the live layout for as long as the scope lives.
#[must_use]
pub fn follow(scope: &Scope, peers: Peers, coordinators: KnownCoordinators) -> Followed {
    let (sender, newest) = watch::channel(None);
    let doubt = Arc::new(Notify::new());
    let searching = Arc::new(Notify::new());
    let last_director = watch::Sender::new(None);
    let followed = Followed {
        newest,
        director: last_director.clone(),
        doubt: Arc::clone(&doubt),
        searching: Arc::clone(&searching),
        is_restorer: false,
    };
    drop(scope.spawn("following the layout", async move {
        let mut pause = PAUSE;
        // A timeout suggests that a node is cut off, and that a recovery is about to end. Until this time, a coordinator
        // that responds is asked again: the next one may be on that node, and cost another timeout.
        let mut patience = Instant::now();
        loop {
            let targets = coordinators.targets_after(named(&sender));
            for coordinator in &targets {
                let mut silent = None;
                loop {
                    searching.notify_one();
                    let asked = Instant::now();
                    let appointed = tokio::select! {
                        biased;
                        appointed = director(&peers, coordinator) => appointed,
                        newer = newer_director(&peers, &targets, coordinator, &sender) => Some(newer),
                    };
                    let Some(director) = appointed.filter(|it| silent.as_ref() != Some(it)) else {
                        if asked.elapsed() >= ASK {
                            patience = Instant::now() + ASK;
                        }
                        break;
                    };
                    last_director.send_replace(Some(director.address.clone()));
                    let asked = Instant::now();
                    if follow_director(&peers, coordinator, &director, &sender, &doubt).await {
pause = PAUSE;
                    } else if asked.elapsed() >= ASK {
                        (silent, patience) = (Some(director), Instant::now() + ASK);
                        continue;
                    }
                    if Instant::now() >= patience {
                        break;
                    }
                    sleep(PAUSE).await;
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }));
    followed
}

/// The coordinators that the newest layout names. A program that is no part of the cluster has no foreman
/// to hear of them from, and outlives those that it was told of when it connected.
fn named(newest: &watch::Sender<Option<Arc<Topology>>>) -> Vec<Target> {
    let newest = newest.borrow();
    let configs = newest.iter().map(|topology| &topology.live.recorded.config);
    let addresses = configs.flat_map(SystemConfig::coordinator_addresses);
    addresses.map(|(_, address)| Target::address(&address)).collect()
}

async fn director(peers: &Peers, coordinator: &Target) -> Option<Target> {
    let status =
        peers.call(coordinator, &coordinator::STATUS, &Nothing {}, None, ASK).await.ok()?;
    status.director.map(|appointed| Target::from(&appointed.pid))
}

/// Asks the other coordinators while one is `slow`, as on a node that has stopped. Returns only the director of a ready
/// epoch that is news, so that a stale coordinator cannot drown out a distant one.
async fn newer_director(
    peers: &Peers,
    coordinators: &[Target],
    slow: &Target,
    known: &watch::Sender<Option<Arc<Topology>>>,
) -> Target {
    let known = known.borrow().as_ref().map(|it| (it.epoch(), it.live.accepting_commits));

    // Each is asked on its own, because another one may be silent too, or be waiting for a silent leader.
    let mut polls = FuturesUnordered::new();
    for other in coordinators {
        if other != slow {
            polls.push(ready_director(peers, other, known));
        }
    }
    match polls.next().await {
        Some(director) => director,
        None => std::future::pending().await,
    }
}

/// Polls a coordinator until it names the director of a ready epoch that is newer than `known`: an epoch, and whether it
/// accepts commits.
async fn ready_director(peers: &Peers, other: &Target, known: Option<(Epoch, bool)>) -> Target {
    loop {
        sleep(HEDGE).await;
        if let Ok(status) = peers.call(other, &coordinator::STATUS, &Nothing {}, None, ASK).await
            && let Some(appointed) = status.director
            && status.ready
            && Some((status.epoch, true)) > known
        {
            return Target::from(&appointed.pid);
        }
    }
}

/// Polls a coordinator until it names another director than `silent`.
async fn until_replaced(peers: &Peers, coordinator: &Target, silent: &Target) {
    loop {
        sleep(HEDGE).await;
        if director(peers, coordinator).await.is_some_and(|latest| latest != *silent) {
            return;
        }
    }
}

/// Follows one director until it is gone or doubted. Says whether it told anything.
async fn follow_director(
    peers: &Peers,
    coordinator: &Target,
    director: &Target,
    sender: &watch::Sender<Option<Arc<Topology>>>,
    doubt: &Notify,
) -> bool {
    let mut told = false;
    // The layout that this director has sent last, or at first the one that is known from before.
    let mut known = sender.borrow().clone();
    let mut first_wait = Duration::ZERO;
    loop {
        // The first question is answered at once, and what is doubted then is older.
        let wait = if told { POLL } else { first_wait };
        let live = known.as_ref().map(|topology| &topology.live);
        let call = poll(peers, director, live, wait);
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = doubt.notified(), if told => return told,
            // The director may have just frozen, and the coordinators be about to notice.
            () = until_replaced(peers, coordinator, director), if wait.is_zero() => return told,
        };
        let live = match answer {
            Ok(live) => live,
            // The director is recovering. Waiting there is quicker than asking again after a pause, and cheaper.
            Err(error) if error.code() == Some(ErrorCode::NotReady) && wait.is_zero() => {
                first_wait = FIRST_LAYOUT;
                continue;
            }
            // The coordinator may know a newer director.
            Err(CallError::Problem(_) | CallError::Transport(_)) => return told,
            Err(error @ (CallError::Answer { .. } | CallError::Request(_))) => {
                tracing::warn!(%error, "the director's layout can't be read");
                return told;
            }
        };
        told = true;
        let Some(live) = live else { continue };
        let topology = known.insert(Arc::new(Topology { live }));
        sender.send_if_modified(|current| {
            let place = |it: &Topology| (it.epoch(), it.live.index);
            let newer = current.as_ref().is_none_or(|current| place(current) < place(topology));
            if newer {
                *current = Some(Arc::clone(topology));
            }
            newer
        });
    }
}

/// Waits for a layout other than `known`. Returns `None` if there is none within `wait`.
///
/// Callers doubt the layout whenever the cluster is slow, so confirming an unchanged one must cost the director next to
/// nothing.
async fn poll(
    peers: &Peers,
    director: &Target,
    known: Option<&LiveLayout>,
    wait: Duration,
) -> Result<Option<LiveLayout>, CallError> {
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    let query = LayoutUpdateQuery::after(known, wait_ms);
    let update = peers.call(director, &LAYOUT_UPDATE, &query, None, wait + ASK).await?;

    let misfit = || CallError::Answer {
        peer: director.address.clone(),
        detail: "the change does not apply to the known layout".to_owned(),
    };
    update.change.map(|change| change.apply(known).ok_or_else(misfit)).transpose()
}
