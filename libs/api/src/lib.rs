//! The wire: what services say to each other and to the world, one module a service, and the typed
//! client that says it. No I/O: the client is generic over a `tower::Service`.

mod call;
mod contact;
mod epoch_fence;
mod error;
mod last_change;
mod link;
mod transport;

pub mod activity;
pub mod backup;
pub mod check;
pub mod client_trust;
pub mod commit_proxy;
pub mod common;
pub mod config;
pub mod config_change;
pub mod contention;
pub mod coordinator;
pub mod diagnosis;
pub mod director;
pub mod events;
pub mod follow;
pub mod foreman;
pub mod gateway;
pub mod handover;
pub mod import;
pub mod issuers;
pub mod layout_updates;
pub mod leases;
pub mod locks;
pub mod log;
pub mod loss;
pub mod members;
pub mod node_faults;
pub mod nodes;
pub mod read_only;
pub mod resolver;
pub mod resources;
pub mod sequencer;
pub mod shards;
pub mod shortcomings;
pub mod space;
pub mod standby;
pub mod storage;
pub mod tuples;
pub mod usage;
pub mod users;

pub use call::{
    Answered, CallError, Client, Endpoint, HEADER_CLUSTER, HEADER_EPOCH, HEADER_FROM,
    HEADER_INCARNATION, HEADER_REQUEST_ID, HEADER_SECRET, HEADER_SERVED_BY, HEADER_TRACE,
    HEADER_VERSION, Nothing, decode_linked, encode_linked,
};
pub use epoch_fence::{Acceptance, EpochFence, FenceError};
pub use error::{ErrorCode, Outcome, Problem, Retry};
pub use last_change::ChangeTracker;
pub use link::{LINK_LEVEL, LINK_PATH, LINK_PROTOCOL, LinkedAnswer, LinkedCall, Links, Payload};
pub use transport::{Route, Target, TimeLimit, TransportError};
