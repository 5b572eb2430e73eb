//! Ids and steps of interactive transactions.

use plinth_types::{Incarnation, Key, KeyRange, ServiceRef};

use super::listing::{Listing, max_bytes};
use super::plan::Plan;

/// One request within an interactive transaction.
#[derive(Debug)]
pub(crate) enum Step {
    Get(Key),
    List(Listing),
    /// Counts the keys that deleting the range would remove.
    Preview(KeyRange),
    Apply(Plan),
}

impl Step {
    /// Returns the most bytes of keys and values in the response, which a gateway reserves to forward the step.
    pub(crate) fn max_bytes(&self) -> usize {
        match self {
            Step::Get(_) => max_bytes(1),
            Step::Preview(_) => 0,
            Step::List(listing) => max_bytes(listing.rows),
            Step::Apply(plan) => plan.max_bytes(),
        }
    }

    /// Estimates the memory that the step adds to its transaction: mutations and read conflict ranges.
    pub(crate) fn retained_bytes(&self) -> usize {
        let bounds =
            |range: &KeyRange| range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len());
        match self {
            Step::Get(key) => 2 * key.0.len(),
            Step::List(listing) => bounds(&listing.range),
            Step::Preview(_) => 0,
            Step::Apply(plan) => {
                plan.written_bytes() + plan.read_ranges().map(|range| bounds(&range)).sum::<usize>()
            }
        }
    }
}

/// Identifies an interactive transaction by the process that holds it and its number there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionId {
    pub(crate) gateway: ServiceRef,
    pub(crate) incarnation: Incarnation,
    pub(crate) number: u64,
}

impl std::fmt::Display for SessionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{:016x}", self.gateway, self.incarnation, self.number)
    }
}

impl SessionId {
    pub(crate) fn parse(text: &str) -> Option<SessionId> {
        let (rest, number) = text.rsplit_once('.')?;
        let (gateway, incarnation) = rest.rsplit_once('.')?;
        Some(SessionId {
            gateway: gateway.parse().ok()?,
            incarnation: incarnation.parse().ok()?,
            number: u64::from_str_radix(number, 16).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_names_its_gateway() {
        let id = SessionId {
            gateway: "gateway-1@node-2".parse().expect("a service"),
            incarnation: Incarnation(7),
            number: 0xabc,
        };
        assert_eq!(SessionId::parse(&id.to_string()), Some(id));
        for wrong in ["", "x", "gateway-1@node-2.7", "..", "a.b.c", "http://elsewhere.7.1"] {
            assert_eq!(SessionId::parse(wrong), None, "{wrong}");
        }
    }
}
