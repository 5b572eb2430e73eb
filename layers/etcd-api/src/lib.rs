//! etcd's v3 API, on a port of its own. Its calls become ordinary transactions and watches of
//! [`plinth_data`], on the same keys as those of the HTTP API.
//!
//! | module | job |
//! |---|---|
//! | `port`, `authority` | give the shared HTTP server this port's limits and handshake |
//! | `metrics` | serves `/metrics`, also under etcd's names |
//! | `websocket` | turns a WebSocket into a request |
//! | `dispatch` | finds a request's method, and runs it with its limits, metrics and trace |
//! | `forward` | passes calls on to an etcd that the cluster follows |
//! | `methods` | the table of methods |
//! | `input`, `output` | turn bodies into messages and back; nothing else depends on gRPC or JSON |
//! | `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `snapshot`, `auth`, `accounts`, `probes` | the handlers |
//! | `hash` | the handlers that compare replicas |
//! | `health_checks` | recognizes `etcdctl endpoint health` |
//! | `call` | a handler's view of its call; the only way to data |
//! | `server` | the state that all calls share |
//! | `gateway`, `config` | the lower layers that the calls use, and the port and its limits |
//! | `convert`, `error`, `patience`, `turns` | map rows and errors, retry during recoveries, and queue contended Txns |
//! | `faults` | the deliberate bugs of the simulation; `watch` has its own |
//!
//! # Keys and jobs
//!
//! This layer has no keys of its own, and does not depend on the client library, so it cannot
//! bypass the checks of `plinth_data`. While the port is open, one task probes the cluster, so that
//! clients learn when the gateway is cut off, and another surveys the members.
//!
//! # A Put
//!
//! 1. `port` accepts the connection, and `dispatch` finds the method in `methods`.
//! 2. `input` decodes the message, from gRPC or from JSON.
//! 3. `kv` validates it. `call` admits and authenticates the caller, which gives a `Scoped`.
//! 4. `kv` commits the write, in a group with other callers' if it can. `patience` retries it
//!    during a recovery.
//! 5. `output` encodes the response, or the status that `error` has chosen for a failure.

mod accounts;
mod auth;
mod authority;
mod call;
mod cluster;
pub mod config;
mod convert;
mod dispatch;
mod election;
mod error;
mod faults;
mod forward;
pub mod gateway;
mod hash;
mod health_checks;
mod input;
mod kv;
mod lease;
mod lock;
mod methods;
mod metrics;
mod output;
mod patience;
mod port;
mod probes;
mod server;
mod snapshot;
mod turns;
mod watch;
mod websocket;

pub use methods::etcd_routes;
pub use port::serve;
pub use snapshot::{Exporter, export_snapshot};

/// Operators filter logs by service, as in `--log plinth_gateway=debug`.
const LOG_TARGET: &str = "plinth_gateway::etcd";
