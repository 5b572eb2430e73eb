//! The state and the tools that all [tasks](crate::tasks) share.
//!
//! | module | has |
//! |---|---|
//! | `shards` | the assignment, and one `Shard` with all state of each tag |
//! | `env`, `meters`, `log_routes` | the store, the limits, the metrics, and the routes to the logs |
//! | `command`, `delivery` | the messages to the driver, and a read's result on its way back |
//! | `background`, `waiters`, `transfer` | work in flight, waiting requests, and the time limit of a transfer |

pub(crate) mod background;
pub(crate) mod command;
pub(crate) mod delivery;
pub(crate) mod env;
pub(crate) mod log_routes;
pub(crate) mod meters;
pub(crate) mod shards;
pub(crate) mod transfer;
pub(crate) mod waiters;
