//! etcd's v3 API: a second front end of `core`, on a port of its own.
//!
//! | module | job |
//! |---|---|
//! | `port`, `authority` | give the shared HTTP server this port's limits and handshake |
//! | `metrics` | serves `/metrics`, also under etcd's names |
//! | `websocket` | turns a WebSocket into a request |
//! | `dispatch` | finds a request's method, and runs it with its limits, metrics and trace |
//! | `methods` | the table of methods |
//! | `input`, `output` | turn bodies into messages and back; nothing else depends on gRPC or JSON |
//! | `kv`, `lease`, `watch`, `lock`, `election`, `cluster`, `snapshot`, `auth`, `accounts`, `probes` | the handlers |
//! | `hash` | the handlers that compare replicas |
//! | `call` | a handler's view of its call; the only way to data |
//! | `server` | the state that all calls share |
//! | `gateway`, `config` | the lower layers that the calls use, and the port and its limits |
//! | `convert`, `error`, `patience`, `turns` | map rows and errors, retry during recoveries, and queue contended Txns |

mod accounts;
mod auth;
mod authority;
mod call;
mod cluster;
pub(crate) mod config;
mod convert;
mod dispatch;
mod election;
mod error;
pub(crate) mod gateway;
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
pub(crate) use port::serve;
pub(crate) use snapshot::{Exporter, export_snapshot};
