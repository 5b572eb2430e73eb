//! The HTTP server behind every port of every service.
//!
//! A [`Port`] has its own limits and handshake, and a [`Handler`] for its requests. Everything else is the same on all
//! ports. Each module uses only those below it:
//!
//! | module | job |
//! |---|---|
//! | `accept` | accepts connections, each as a task of the service's scope, and bounds their number |
//! | `connection` | speaks HTTP/1 or HTTP/2 on one connection, and closes it |
//! | `port` | the settings and the handler of a port |
//! | `response_body` | reports how much of a response has been written |
//! | `activity` | decides when a connection is idle, or its client has stopped reading |
//! | `reset` | ends one HTTP/2 stream without its connection |
//! | `request_body` | drains a refused upload |
//! | `upgrade` | hands a connection over to another protocol |
//! | `cork`, `write_timeout` | batch the writes to a socket, and limit their time |

mod accept;
mod activity;
mod connection;
mod cork;
mod port;
mod preface;
mod request_body;
mod reset;
mod response_body;
#[cfg(test)]
mod tests;
mod upgrade;
mod write_timeout;

pub use accept::PortServer;
pub use activity::{StallPolicy, Urgency};
pub use port::{Handler, Handshake, Peer, PeerCertificate, Port, PortSettings};
pub use request_body::RequestBody;
pub use upgrade::Upgrade;
