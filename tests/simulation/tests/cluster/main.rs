//! Whole simulated clusters: random seeds and their controls, the control plane, moves and limits.

mod absence;
mod backpressure;
mod bad_replicas;
mod broken_links;
mod busy_nodes;
mod check;
mod controls;
mod deltas;
mod elections;
mod following;
mod hot_range;
mod interruptions;
mod joining;
mod leaders;
mod lost_gateway;
mod lost_tail;
mod machines;
mod majority;
mod metrics;
mod moves;
mod overload;
mod pauses;
mod relays;
mod removals;
mod replaced;
mod restarts;
mod scale;
mod scaling;
mod seeds;
mod sizes;
mod standby;
mod start;
mod testbed;
mod trial;
mod value_files;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
