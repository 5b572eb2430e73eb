//! The flags of `plinth shards`.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use plinth_types::NodeId;

use crate::flags::{AskArgs, ConfirmArgs};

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
