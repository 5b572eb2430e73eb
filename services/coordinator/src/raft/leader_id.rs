//! The identity of a leader or candidate, as votes and log ids contain it.

use std::fmt;

use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};

/// A term and a member, ordered in that sequence.
///
/// Term 0 has only a group's first entry, and belongs to no member. With openraft's own type, that entry would name the member
/// that wrote it, so founders that write it at the same time would disagree about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LeaderId {
    pub(crate) term: u64,
    pub(crate) node_id: u64,
}

impl RaftLeaderId for LeaderId {
    type Term = u64;
    type NodeId = u64;
    type Committed = LeaderId;

    const TOTALLY_ORDERED: bool = true;

    fn new(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id: if term == 0 { 0 } else { node_id } }
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn node_id(&self) -> &u64 {
        &self.node_id
    }

    fn to_committed(&self) -> LeaderId {
        *self
    }
}

impl fmt::Display for LeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}", self.term, self.node_id)
    }
}
