//! The shell that every service lives in: its socket and connections, routes with their callers,
//! health, problem documents, the monitor stream, calls to other services, and its end.
//!
//! A service binds a [`Host`], takes the [`Context`] from it, spawns its tasks in the context's
//! scope, and runs with its [`Routes`] and its main future. Whatever happens to it, its end is an
//! [`Exit`] with a reason: it never ends the process that it runs in.
//!
//! Before a handler runs, a request has been checked: it is meant for this cluster and for this
//! process (`plinth-cluster`, `plinth-incarnation`), its caller is known, and the route lets that
//! caller in. Whether an epoch is stale is each service's own check.

mod announce;
mod assembly;
mod audit;
mod author;
mod budget;
mod byte_budget;
mod caller;
mod change_request;
mod cluster_cell;
mod conditional;
mod config_response;
mod connections;
mod context;
mod directory;
mod docs;
mod document;
mod durable;
mod exit;
mod extract;
mod failure;
mod fields;
mod health;
mod heartbeat_thread;
mod host;
mod json;
mod known;
mod link;
mod mailbox;
mod monitor;
mod operation;
mod pool;
mod pulse;
mod rebinding;
mod relay;
mod request_info;
mod request_metrics;
mod router;
mod routes;
mod schemas;
mod scrape;
mod secrets;
mod serve;
mod shared_shell;
mod shell;
mod tagged;
mod transport;

pub use announce::{AnnouncedStore, STOPPING_CHECK, announce};
pub use author::Author;
pub use budget::Share;
pub use byte_budget::{ByteBudget, HeldBytes};
pub use caller::{BearerToken, Caller, KnownUser, Proof, StateReads};
pub use change_request::ChangeRequest;
pub use conditional::{Condition, changed};
pub use config_response::config_response;
pub use context::Context;
pub use directory::{DIRECTORY_LEVEL, DirectoryError, Manifest, WorkerDirectory};
pub use document::{FENCED, Fails, LED, STORED, document_text};
pub use durable::{StoreAnnouncement, read_kept_config};
pub use exit::Exit;
pub use extract::{Body, NoBody, Path, Query, SenderEpoch};
pub use failure::{Answer, Failure};
pub use health::ReleaseInfo;
pub use host::{Host, HostError, HostOptions, STOP_GRACE, Serving};
pub use json::Json;
pub use known::KnownCoordinators;
pub use mailbox::{Mailbox, Reply};
pub use monitor::{MonitorEnd, watch};
pub use operation::{CHANGE_MADE, Operation, PlainHandler};
pub use plinth_runtime::decode_text;
pub use rebinding::refuse_foreign_page;
pub use relay::server::serve_tunnel;
pub use request_info::RequestId;
pub use request_metrics::{LongPoll, SuccessSeries};
pub use routes::{Routes, SharedRoutes};
pub use scrape::{fetch_metrics, metrics_response, own_metrics};
pub use secrets::{SECRET_MAX, SECRET_MIN, Secret, SecretError, Secrets};
pub use serve::{
    Handler, Handshake, Peer, PeerCertificate, Port, PortServer, PortSettings, RequestBody,
    StallPolicy, Upgrade, Urgency,
};
pub use shared_shell::SharedShell;
pub use shell::{ExcessConnection, PeerAddress};
pub use tagged::tagged;
pub use transport::{Sender, Transport};

/// Calls other services.
pub type Peers = plinth_api::Client<Transport>;

/// The largest body of a request, in bytes: a transaction of 10 MB in JSON, which makes four bytes of
/// three in base64, two of one quotation mark, and six of two where a client escapes all but ASCII.
pub const BODY_LIMIT: usize = 32 << 20;

/// The same between services: what a resolver is asked about a transaction names each key twice.
pub const SERVICE_BODY_LIMIT: usize = 3 * BODY_LIMIT;

/// Bytes of bodies that users' requests may hold at a time, in all, per service. Bodies of up to
/// [`SMALL_BODY`] are not counted: connections are bounded already.
pub const BODY_BUDGET: usize = 8 * BODY_LIMIT;

/// A body that counts for nothing, in bytes.
pub const SMALL_BODY: usize = 64 << 10;
