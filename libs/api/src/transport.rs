//! The terms between a caller and its transport, by HTTP or on a link: a call's destination, its
//! time limit, and the ways in which it can fail to get through.

use std::time::Duration;

use plinth_types::{Incarnation, Pid};

/// The destination of a call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// `host:port`.
    pub address: String,
    /// The process it is meant for; without one, whichever answers there.
    pub incarnation: Option<Incarnation>,
}

impl From<&Pid> for Target {
    fn from(pid: &Pid) -> Target {
        Target { address: pid.address.clone(), incarnation: Some(pid.incarnation) }
    }
}

impl Target {
    /// Whichever process answers at `host:port`; a leading `http://` is dropped.
    #[must_use]
    pub fn address(address: &str) -> Target {
        let address = ["http://", "https://"]
            .iter()
            .find_map(|scheme| address.strip_prefix(scheme))
            .unwrap_or(address);
        Target { address: address.trim_end_matches('/').to_owned(), incarnation: None }
    }
}

/// How long a transport may take for a request, connecting included; a request extension.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimit(pub Duration);

/// The path of the endpoint that a request is for, its parameters by name; a request extension, for
/// traces and metrics.
#[derive(Clone, Copy, Debug)]
pub struct Route(pub &'static str);

/// The request or its answer did not get through.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// No connection: the request was never sent.
    #[error("can't connect to {peer}: {detail}")]
    Connect {
        /// `host:port`.
        peer: String,
        /// What the system said.
        detail: String,
    },
    /// No answer in time.
    #[error("{peer} did not respond within {after_ms} ms")]
    Timeout {
        /// `host:port`.
        peer: String,
        /// The limit.
        after_ms: u64,
    },
    /// The connection ended before the answer.
    #[error("the connection to {peer} broke: {detail}")]
    Broken {
        /// `host:port`.
        peer: String,
        /// What the system said.
        detail: String,
    },
}
