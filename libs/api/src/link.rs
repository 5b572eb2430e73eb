//! Links: connections between two processes on which many calls are under way at once, in binary.
//!
//! What services say to each other most travels so. Every operation can be called by HTTP and JSON all the same, and
//! is where the other side takes no links or runs a release with other types.

use std::any::Any;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Method;
use plinth_types::Epoch;

use crate::{Target, TransportError};

/// Where a connection becomes a link.
pub const LINK_PATH: &str = "/v1/link";
/// The protocol that it is upgraded to.
pub const LINK_PROTOCOL: &str = "plinth-link";
/// Which types travel on links. Two processes of different levels call each other by HTTP. It must be raised with
/// every change of a linked operation's types; a test compares them.
pub const LINK_LEVEL: u32 = 10;

/// A request or a response. A response has the form of its request.
#[derive(Debug)]
pub enum Payload {
    /// The message in postcard.
    Encoded(Bytes),
    /// The message itself, which cannot leave its process.
    Typed(Box<dyn Any + Send>),
}

/// A call that can travel on a link.
#[derive(Debug)]
pub struct LinkedCall<'a> {
    /// The destination.
    pub target: &'a Target,
    /// The operation's method.
    pub method: &'a Method,
    /// The operation's path.
    pub path: &'static str,
    /// The request.
    pub body: Payload,
    /// The sender's epoch, where it acts in one: its trace shows it.
    pub epoch: Option<Epoch>,
    /// How long it may take.
    pub limit: Duration,
    /// True if a link carries no response.
    pub is_one_way: bool,
}

/// What a call on a link brought.
#[derive(Debug)]
pub enum LinkedAnswer {
    /// The response.
    Done(Payload),
    /// A [`crate::Problem`] in JSON.
    Refused(Bytes),
    /// The operation is not called on links there: nothing was done.
    Unlinked,
}

/// A transport that has links.
pub trait Links {
    /// Returns true if the target runs in this process, and therefore takes a [`Payload::Typed`].
    fn is_neighbour(&self, target: &Target) -> bool;

    /// Calls on a link. None where there is none to the target: then the call has not been made.
    fn linked<'a>(
        &'a self,
        call: LinkedCall<'a>,
    ) -> BoxFuture<'a, Option<Result<LinkedAnswer, TransportError>>>;
}
