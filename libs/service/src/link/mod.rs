//! Links between services: see [`plinth_api::Links`].
//!
//! A connection that a service has made and upgraded carries any number of its calls at a time. What waits to be
//! written goes out together, so many calls at once cost little more than one.

mod client;
mod frame;
pub(crate) mod neighbour;
mod outbox;
mod routes;
pub(crate) mod server;

use bytes::BytesMut;
pub(crate) use client::{Link, LinkPool};
pub(crate) use routes::LinkRoutes;
pub(crate) use server::LinkServer;

/// The largest request that is sent on a link, in bytes. A larger one would hold up all that are behind it.
pub(crate) const REQUEST_LIMIT: usize = 1 << 20;
/// The largest answer that is taken, in bytes.
const ANSWER_LIMIT: usize = 64 << 20;
/// What is read from a connection at a time at most, in bytes.
const READ_SIZE: usize = 64 << 10;
/// With less room than this, in bytes, a new buffer is begun.
const LEAST_ROOM: usize = 4 << 10;

/// Makes room to read into. What was read before may still be in use, and then a new buffer is needed: not for every
/// read, but only once the last one is full.
fn make_room(buffer: &mut BytesMut) {
    if buffer.capacity() - buffer.len() < LEAST_ROOM {
        buffer.reserve(READ_SIZE);
    }
}
