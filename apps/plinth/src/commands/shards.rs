//! `plinth shards`: lists shards, and gives orders about them.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use plinth_api::backup::BackupStatus;
use plinth_api::config::PatchState;
use plinth_api::shards::{
    ABANDON, AbandonShard, Boundaries, LIST, MERGE, MOVE, MoveShard, PAUSE, RESUME, SPLIT, Shard,
    ShardMove, Shards, ShardsChanged,
};
use plinth_types::{Key, NodeId, Tag};
use serde_json::json;

use crate::connection::confirm::confirm_even_in_scripts;
use crate::connection::request::{Refused, Sent, exchange, failed};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::backups::{TTL_KEYS_ADVICE, restore_command};
use crate::output::cells::quoted;
use crate::output::escapes::unescape;
use crate::output::{ErrorKind, USAGE, listing, say, size};
use crate::shared::change::CHANGE;

/// The flags of `plinth shards`.
#[derive(Args, Clone, Debug)]
pub struct ShardsArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; without it, the shards are listed
    #[command(subcommand)]
    pub action: Option<ShardsAction>,
}

/// An operation on shards.
#[derive(Clone, Debug, Subcommand)]
pub enum ShardsAction {
    /// Lists the shards with their sizes, load, nodes and moves
    List,
    /// Makes a shard begin at each key. Ends the epoch
    Split(BoundaryArgs),
    /// Merges the shard that begins at each key with the one before it. Ends the epoch
    Merge(BoundaryArgs),
    /// Moves one copy of a shard to another node
    Move {
        /// The shard's number
        shard: u32,
        /// Node that gives up its copy
        #[arg(long, value_name = "NODE")]
        from: NodeId,
        /// Node that receives a copy
        #[arg(long, value_name = "NODE")]
        to: NodeId,
    },
    /// Pauses automatic splits, merges and balancing. Repairs and drains continue
    Pause,
    /// Resumes automatic splits, merges and balancing
    Resume,
    /// Replaces a shard that has lost all its copies with an empty one. A script must add --yes
    Abandon {
        /// The shard's number
        shard: u32,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The keys of a split or merge.
#[derive(Args, Clone, Debug)]
pub struct BoundaryArgs {
    /// First key of a shard
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<OsString>,
    /// Interpret \xNN in the keys as a byte
    #[arg(long, short)]
    pub escaped: bool,
}

const SERVICE_KEYS_LOST: &str =
    "all leases and idempotency keys are lost, and keys that had a lease no longer expire";

pub(crate) fn shards(args: &ShardsArgs) -> ExitCode {
    match run(&args.ask, args.action.as_ref().unwrap_or(&ShardsAction::List)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(refused) => failed(refused),
    }
}

fn run(ask: &AskArgs, action: &ShardsAction) -> Result<(), Refused> {
    const FOLLOW: &str = "; follow it with `plinth shards`";
    match action {
        ShardsAction::List => {
            let shards = list(ask)?;
            say(&if ask.json { json!(shards).to_string() } else { describe(&shards) });
            Ok(())
        }
        ShardsAction::Split(at) => order(
            ask,
            SPLIT.path,
            &Sent::Post(&json!(boundaries(at)?)),
            &format!("the split is ordered{FOLLOW}"),
        ),
        ShardsAction::Merge(at) => order(
            ask,
            MERGE.path,
            &Sent::Post(&json!(boundaries(at)?)),
            &format!("the merge is ordered{FOLLOW}"),
        ),
        ShardsAction::Move { shard, from, to } => {
            let request = MoveShard { shard: Tag(*shard), from: from.clone(), to: to.clone() };
            order(
                ask,
                MOVE.path,
                &Sent::Post(&json!(request)),
                &format!("the move is ordered{FOLLOW}"),
            )
        }
        ShardsAction::Pause => {
            let put = Sent::Change { method: &reqwest::Method::PUT, tag: "*", body: &json!({}) };
            order(ask, PAUSE.path, &put, "balancing is paused")
        }
        ShardsAction::Resume => order(ask, RESUME.path, &Sent::Delete, "balancing is resumed"),
        ShardsAction::Abandon { shard, confirm } => abandon(ask, Tag(*shard), *confirm),
    }
}

fn list(ask: &AskArgs) -> Result<Shards, Refused> {
    exchange(ask, LIST.path, &Sent::Nothing, CHANGE)?.read()
}

fn boundaries(args: &BoundaryArgs) -> Result<Boundaries, Refused> {
    let keys = args.keys.iter().map(|key| match args.escaped {
        true => unescape(key.as_bytes()).map(Key::from).map_err(|why| Refused::new(USAGE, why)),
        false => Ok(Key::from(key.as_bytes())),
    });
    Ok(Boundaries { keys: keys.collect::<Result<_, _>>()? })
}

fn order(ask: &AskArgs, path: &str, sent: &Sent<'_>, done: &str) -> Result<(), Refused> {
    let changed: ShardsChanged = exchange(ask, path, sent, CHANGE)?.read()?;
    match changed.state {
        _ if ask.json => say(&json!(changed)),
        PatchState::Unchanged => say(&"nothing was changed: that is already so"),
        _ => say(&done),
    }
    Ok(())
}

fn abandon(ask: &AskArgs, tag: Tag, flags: ConfirmArgs) -> Result<(), Refused> {
    let listing = list(ask)?;
    if listing.service_shard.as_ref().is_some_and(|shard| shard.shard == tag) {
        let effect = format!("no user's key is lost, but {SERVICE_KEYS_LOST}");
        return confirm_abandon(ask, tag, flags, &effect, "");
    }
    let shard = listing.shards.into_iter().find(|shard| shard.shard == tag);
    let shard = shard
        .ok_or_else(|| Refused::of_kind(ErrorKind::NotFound, format!("there is no shard {tag}")))?;
    let mut restore = restore_command(&shard.from, shard.to.as_ref());
    // Later points of the backup will have the empty shard, so the last one before is named.
    let backup = exchange(ask, "/v1/backup", &Sent::Nothing, CHANGE).and_then(|it| it.read());
    match backup.ok().and_then(|status: BackupStatus| status.continuous?.latest) {
        Some(point) => restore += &format!(" --at {}", point.version),
        None => {
            restore +=
                " --at POINT\nwhere POINT is the last one before the loss in `plinth backup list`"
        }
    }
    let mut effect = format!(
        "the keys from {} to {} are lost, including those written since it became unavailable",
        quoted(&shard.from),
        end(&shard)
    );
    if shard.to.is_none() && listing.service_shard.is_none() {
        effect += &format!("; {SERVICE_KEYS_LOST}");
    }
    let remedy = format!(
        " {TTL_KEYS_ADVICE} To restore the lost keys from a backup, keep writers out of that range and run\n  {restore}"
    );
    confirm_abandon(ask, tag, flags, &effect, &remedy)
}

/// Orders the abandonment if it is confirmed.
fn confirm_abandon(
    ask: &AskArgs,
    tag: Tag,
    flags: ConfirmArgs,
    effect: &str,
    remedy: &str,
) -> Result<(), Refused> {
    confirm_even_in_scripts(ask, flags, || Ok(format!("abandon shard {tag}: {effect}")))?;

    let done = format!("shard {tag} is abandoned: {effect}.{remedy}");
    order(ask, ABANDON.path, &Sent::Post(&json!(AbandonShard { shard: tag })), &done)
}

fn end(shard: &Shard) -> String {
    shard.to.as_ref().map_or_else(|| "the end".to_owned(), quoted)
}

fn describe(shards: &Shards) -> String {
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |it| it.to_string());
    let bytes = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), size);
    let all = || shards.shards.iter().chain(&shards.service_shard);
    let rows = all().map(|shard| {
        let nodes: Vec<&str> = shard.nodes.iter().map(|node| node.as_str()).collect();
        [
            shard.shard.to_string(),
            if shard.from.is_system() { "(service)".to_owned() } else { quoted(&shard.from) },
            bytes(shard.bytes),
            number(shard.keys),
            number(shard.reads_per_second),
            number(shard.writes_per_second),
            nodes.join(" "),
            shard.state.clone(),
        ]
    });
    let header = ["SHARD", "FROM", "SIZE", "KEYS", "READS/S", "WRITES/S", "NODES", "STATE"];
    let nodes = shards.nodes.iter().map(|it| {
        [
            it.node.to_string(),
            it.zone.to_string(),
            it.shards.to_string(),
            size(it.bytes),
            bytes(it.free_bytes),
        ]
    });
    let mut lines = vec![listing(header, rows), String::new()];
    lines.extend([listing(["NODE", "ZONE", "SHARDS", "SIZE", "FREE"], nodes), String::new()]);
    for shard in all() {
        lines.extend(shard.moves.iter().map(|it| describe_move(shard.shard, it)));
    }
    lines.extend(shards.splits.iter().map(|key| format!("waiting to split at {}", quoted(key))));
    lines.extend(shards.merges.iter().map(|key| format!("waiting to merge at {}", quoted(key))));
    lines.push(match (shards.paused, shards.target_bytes) {
        (true, _) => "balancing is paused; resume it with `plinth shards resume`".to_owned(),
        (false, Some(target)) => {
            format!("balancing is on; the target size of a shard is {}", size(target))
        }
        (false, None) => "balancing is off: it needs more nodes than copies of a shard".to_owned(),
    });
    lines.join("\n")
}

fn describe_move(shard: Tag, ShardMove { from, to, reason, state, percent }: &ShardMove) -> String {
    let from = from.as_ref().map(|from| format!(" from {from}")).unwrap_or_default();
    format!("shard {shard}{from} to {to}: {}, {percent}% ({reason})", state.replace('_', " "))
}
