//! `plinth follow`, and `plinth promote` at a cluster that follows an etcd.
//!
//! Both store a request in the cluster, whose gateways carry it out. The commands only watch, so
//! they can be interrupted and repeated at any time.

use std::thread::park_timeout;
use std::time::Duration;

use clap::Args;
use plinth_api::follow::{FollowRequest, FollowState, FollowStatus, FollowedEtcd, SwitchRequest};
use reqwest::Method;
use serde_json::json;
use tokio::time::Instant;

use super::import::flags::EtcdSourceArgs;
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, insist};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::progress::Progress;
use crate::output::{ErrorKind, FAILURE, USAGE, columns, following};
use crate::shared::standby::print;
use crate::shared::stop::Stop;

/// The flags of `plinth follow`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
With --from-etcd, an empty cluster copies that etcd, keeps the copy current, and forwards etcd's API to it, until `plinth promote`. Without flags, the command shows the state.

The cluster stores only the paths of the files, so every gateway needs them at the same paths. Run the command again to change endpoints or credentials.")]
pub struct FollowArgs {
    /// Which cluster follows, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Leave out etcd's users and roles, and admit its clients by this cluster's own
    #[arg(long, requires = "from_etcd")]
    pub no_users: bool,
    /// Return once the copy has begun
    #[arg(long, requires = "from_etcd")]
    pub no_wait: bool,
    /// Stop copying and forwarding. After the switch, stop looking for changes in etcd
    #[arg(long, conflicts_with = "from_etcd")]
    pub stop: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The etcd to follow
    #[command(flatten)]
    pub etcd: EtcdSourceArgs,
}

const FOLLOW: &str = "/v1/follow";
const SWITCH: &str = "/v1/follow/switch";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without progress, a command stops waiting.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn follow(args: &FollowArgs) -> Result<(), Stop> {
    let ask = &args.ask;
    if args.stop {
        return Ok(stop(args)?);
    }

    let mut state: FollowedEtcd;
    if args.etcd.from_etcd.is_some() {
        let source = args.etcd.source(|path| std::path::absolute(path));
        let source = source.map_err(|error| Refused::new(USAGE, error.to_string()))?;
        let request = json!(FollowRequest { source, no_users: args.no_users });
        state = insist(ask, FOLLOW, &Sent::Named(&request))?.read()?;
        if !args.no_wait {
            state.etcd = Some(wait_while(ask, FollowState::Loading)?);
        }
    } else {
        state = insist(ask, FOLLOW, &Sent::Nothing)?.read()?;
    }

    let text = match &state.etcd {
        Some(etcd) => columns(following::rows(etcd).into_iter().chain(following::details(etcd))),
        None => "this cluster follows no etcd".to_owned(),
    };
    print(ask, &state, &text);
    Ok(())
}

fn stop(args: &FollowArgs) -> Result<(), Refused> {
    let ask = &args.ask;
    let before: FollowedEtcd = insist(ask, FOLLOW, &Sent::Nothing)?.read()?;
    let was_following = before.etcd.is_some_and(|etcd| etcd.state != FollowState::Switched);
    if was_following {
        let effect = "stop following etcd, so that the clients that use this cluster fail";
        confirm(ask, args.confirm, || Ok(Some(effect.to_owned())))?;
    }

    let state: FollowedEtcd = insist(ask, FOLLOW, &Sent::Idempotent(Method::DELETE))?.read()?;
    let text = if was_following {
        "this cluster no longer follows etcd, and refuses requests for keys\n\
         hint: follow again, or delete the copy with `plinth import --abandon`"
    } else {
        "this cluster no longer contacts etcd"
    };
    print(ask, &state, text);
    Ok(())
}

/// Requests, checks or cancels the switch.
pub(super) fn switch(
    ask: &AskArgs,
    request: SwitchRequest,
    asks: ConfirmArgs,
    waits: bool,
) -> Result<(), Refused> {
    if !request.cancel && !request.dry_run {
        let effect = "make this cluster serve etcd's keys, and make etcd refuse all writes";
        confirm(ask, asks, || Ok(Some(effect.to_owned())))?;
    }
    let mut state: FollowedEtcd = insist(ask, SWITCH, &Sent::Named(&json!(request)))?.read()?;
    if waits && !request.cancel && !request.dry_run {
        state.etcd = Some(wait_while(ask, FollowState::Switching)?);
    }

    let text = match &state.etcd {
        Some(etcd) if etcd.state == FollowState::Switched => format!(
            "this cluster has taken over from etcd at revision {}; etcd refuses writes, and can be stopped",
            etcd.revision
        ),
        _ if request.cancel => "no switch is in progress any more; etcd serves".to_owned(),
        _ if request.dry_run => "nothing known is in the way of the switch".to_owned(),
        Some(etcd) if waits => {
            let why = etcd.refusal.as_deref().unwrap_or("it was cancelled");
            let message = format!("the switch was given up, and etcd still serves: {why}");
            return Err(Refused::new(FAILURE, message));
        }
        _ => "the switch has begun; `plinth follow` shows its progress".to_owned(),
    };
    print(ask, &state, &text);
    Ok(())
}

/// Reads the follower's state until it is another than `pending`.
fn wait_while(ask: &AskArgs, pending: FollowState) -> Result<FollowStatus, Refused> {
    let mut progress = Progress::new(!ask.json);
    let (mut percent, mut advanced) = (None, Instant::now());
    loop {
        let obstacle = match exchange(ask, FOLLOW, &Sent::Nothing, ANSWER).and_then(Answer::read) {
            Ok(FollowedEtcd { etcd: Some(etcd) }) if etcd.state != pending => return Ok(etcd),
            Ok(FollowedEtcd { etcd: Some(etcd) }) => {
                progress.show(etcd.percent.map(u64::from), || {
                    format!("at etcd's revision {}", etcd.revision)
                });
                let error = etcd.error.map(|error| error.message);
                let obstacle = error.or(etcd.obstacles.into_iter().next());

                // A large etcd may take any time for one percent, or for the snapshot with its users.
                let is_loading = pending == FollowState::Loading && obstacle.is_none();
                if std::mem::replace(&mut percent, etcd.percent) != etcd.percent || is_loading {
                    advanced = Instant::now();
                }
                obstacle.unwrap_or_else(|| "no gateway has reported a cause".to_owned())
            }
            Ok(FollowedEtcd { etcd: None }) => "this cluster follows no etcd".to_owned(),
            Err(refused) => refused.message,
        };

        if advanced.elapsed() > TIMEOUT {
            let seconds = TIMEOUT.as_secs();
            let message = format!(
                "there was no progress for {seconds} s: {obstacle}\nhint: the cluster keeps trying; see `plinth follow`"
            );
            return Err(Refused::of_kind(ErrorKind::UnknownOutcome, message));
        }
        park_timeout(POLL_INTERVAL);
    }
}
