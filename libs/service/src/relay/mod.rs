//! Reaches a peer through a third service, the *relay*, while the direct route is cut (ADR 46).
//!
//! The caller upgrades a connection to the relay, which connects to the peer and copies bytes in both directions. Such a
//! *tunnel* carries HTTP and links like any other connection, so the peer authenticates the caller as usual. A call whose tunnel
//! cannot be opened was never sent, and a call whose tunnel breaks has an unknown outcome.
//!
//! A relay is always reached directly and always connects directly, so a route has no loop.
//!
//! | module | owns |
//! |---|---|
//! | `table` | the current route to each peer |
//! | `search` | the probes that choose a route |
//! | `keeper` | the times of the probes |
//! | `server` | the relay's side of a tunnel |

mod keeper;
mod search;
pub(crate) mod server;
mod table;

pub(crate) use table::{PeerRoute, RouteTable};

/// The operation that opens a tunnel.
pub(crate) const PATH: &str = "/v1/tunnel";
/// The value of its `Upgrade` header.
pub(crate) const PROTOCOL: &str = "plinth-tunnel/1";
