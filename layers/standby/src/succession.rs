//! The objects through which a standby takes over from its primary (ADR 45).
//!
//! | name below `standby/TENURE/` | written by | meaning |
//! |---|---|---|
//! | `attached` | any standby | The primary must upload even while it is idle. |
//! | `following` | any standby | A standby has followed since the primary last deleted this. |
//! | `successor` | the cluster that takes over | The next tenure. |
//! | `end` | the primary, or a successor that does not wait for it | The tenure has ended, with or without its last commits. |
//! | `changed` | the primary, before it hands over | Which keys have changed when, for the watches that move to its successor. |
//! | `waiting` | the standby that claims this tenure | It has been alive since the primary last deleted this. |
//! | `verdict` | that standby, or its primary | The planned switch to this tenure takes place, or is cancelled. |
//! | `fenced` | the tenure's cluster | It accepts no writes in this tenure any more. |
//!
//! `successor`, `end` and `verdict` are created only once and never deleted, so all clusters agree on them. The successors form
//! a chain, whose last tenure is the primary's. After a cancelled claim the primary appends itself again, under the name
//! `TENURE.CLAIM`. A primary below format level 27 hands over without a `verdict`, so a standby
//! waits only for `end`.

mod rules;

use std::collections::BTreeMap;

use futures::future::try_join;
use plinth_backup::{Error, Store};
use plinth_system_config::Parameters;
use plinth_system_config::backup::{Point, Tenure};
use plinth_types::{Value, Version};
use serde::{Deserialize, Serialize};

use crate::faults;

pub(crate) use self::rules::{Action, Event, State, Verdict, decide};

const SUCCESSOR: &str = "successor";
const END: &str = "end";
const CHANGED: &str = "changed";
const VERDICT: &str = "verdict";

/// A standby that runs attaches itself again at this many segment intervals.
pub(crate) const ATTACH_INTERVALS: u32 = 5;

/// The claim of a standby that is being promoted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) tenure: Tenure,
    /// True if it does not wait for the primary.
    pub(crate) is_forced: bool,
    /// True if the standby never opens this tenure without a handover, because a forced promotion
    /// takes another name. Planned claims of release 0.5.0 and earlier lack this promise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_handover: bool,
    /// About the version with which it begins, and the time of the claim.
    pub(crate) start: Point,
    /// The [parameters](chosen_parameters) in which it has differed from its primary.
    pub(crate) parameters: BTreeMap<String, u64>,
}

/// Returns the parameters by name, without the sizes that follow the cluster's own number of nodes.
pub(crate) fn chosen_parameters(parameters: &Parameters) -> BTreeMap<String, u64> {
    let all: BTreeMap<String, u64> =
        parameters.all().into_iter().map(|it| (it.name.to_owned(), it.value)).collect();
    let is_automatic =
        |name: &str| all.get(&format!("automatic_{name}")).is_some_and(|it| *it != 0);
    all.clone().into_iter().filter(|(name, _)| !is_automatic(name)).collect()
}

/// The last commits of a primary that has stopped accepting writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    pub(crate) timeline: String,
    /// The timeline has every change up to this version, and there is no later one.
    pub(crate) version: Version,
}

/// How a tenure has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum End {
    Handover(Handover),
    /// A successor has stopped waiting for the primary.
    Forced,
}

fn name(tenure: &Tenure, object: &str) -> String {
    format!("standby/{}/{object}", tenure.name)
}

/// Returns a tenure under the name with which it began, before any cancelled claim.
pub(crate) fn base(tenure: &Tenure) -> Tenure {
    let name = tenure.name.split_once('.').map_or(tenure.name.as_str(), |(name, _)| name);
    Tenure { cluster: tenure.cluster, name: name.to_owned() }
}

/// An object without content.
#[derive(Clone, Copy)]
pub(crate) enum Flag {
    Attached,
    Following,
    Waiting,
    Fenced,
}

impl Flag {
    fn name(self, tenure: &Tenure) -> String {
        let object = match self {
            Flag::Attached => "attached",
            Flag::Following => "following",
            Flag::Waiting => "waiting",
            Flag::Fenced => "fenced",
        };
        name(&base(tenure), object)
    }

    pub(crate) async fn raise(self, store: &Store, tenure: &Tenure) -> Result<(), Error> {
        store.settle(&self.name(tenure), &()).await
    }

    pub(crate) async fn lower(self, store: &Store, tenure: &Tenure) -> Result<(), Error> {
        store.bucket.delete(vec![self.name(tenure)]).await
    }

    pub(crate) async fn is_raised(self, store: &Store, tenure: &Tenure) -> Result<bool, Error> {
        Ok(store.bucket.get(self.name(tenure)).await?.is_some())
    }
}

pub(crate) async fn successor(store: &Store, tenure: &Tenure) -> Result<Option<Successor>, Error> {
    store.load_settled(&name(tenure, SUCCESSOR)).await
}

/// Proposes a successor, and returns the one that the tenure has.
pub(crate) async fn propose_successor(
    store: &Store,
    tenure: &Tenure,
    own: &Successor,
) -> Result<Successor, Error> {
    store.settle(&name(tenure, SUCCESSOR), own).await
}

pub(crate) async fn end(store: &Store, tenure: &Tenure) -> Result<Option<End>, Error> {
    store.load_settled(&name(tenure, END)).await
}

/// Proposes an end, and returns the one that the tenure has.
pub(crate) async fn propose_end(store: &Store, tenure: &Tenure, end: &End) -> Result<End, Error> {
    store.settle(&name(tenure, END), end).await
}

pub(crate) async fn changed_keys(store: &Store, tenure: &Tenure) -> Result<Option<Value>, Error> {
    store.load_settled(&name(&base(tenure), CHANGED)).await
}

/// Stores a tenure's summary of changed keys, unless it has one.
pub(crate) async fn leave_changed_keys(
    store: &Store,
    tenure: &Tenure,
    summary: &Value,
) -> Result<(), Error> {
    store.settle(&name(&base(tenure), CHANGED), summary).await.map(drop)
}

pub(crate) async fn verdict(store: &Store, claim: &Tenure) -> Result<Option<Verdict>, Error> {
    store.load_settled(&name(claim, VERDICT)).await
}

/// Proposes a verdict on a planned claim, and returns the one that it has.
pub(crate) async fn propose_verdict(
    store: &Store,
    claim: &Tenure,
    verdict: Verdict,
) -> Result<Verdict, Error> {
    store.settle(&name(claim, VERDICT), &verdict).await
}

/// Returns all successors after `first`, in order.
pub(crate) async fn chain(store: &Store, first: &Tenure) -> Result<Vec<Successor>, Error> {
    let mut chain: Vec<Successor> = Vec::new();
    loop {
        let last = chain.last().map_or(first, |it| &it.tenure).clone();
        match successor(store, &last).await? {
            Some(next) if chain.iter().all(|it| it.tenure != next.tenure) => chain.push(next),
            _ => return Ok(chain),
        }
    }
}

/// Returns the name under which a tenure continues after its cancelled claims, and the claims that follow it.
pub(crate) async fn position(
    store: &Store,
    tenure: &Tenure,
) -> Result<(Tenure, Vec<Successor>), Error> {
    let mut chain = chain(store, tenure).await?;
    let Some(index) = chain.iter().rposition(|it| base(&it.tenure) == base(tenure)) else {
        return Ok((tenure.clone(), chain));
    };
    let claims = chain.split_off(index + 1);
    Ok((chain.swap_remove(index).tenure, claims))
}

/// Returns the [`position`] of a primary, the claims on it, and their meaning.
pub(crate) async fn claims(
    store: &Store,
    tenure: &Tenure,
) -> Result<(Tenure, Vec<Successor>, Event), Error> {
    let (position, claims) = position(store, tenure).await?;
    let Some(first) = faults::on_successor(&store.runtime, claims.first()) else {
        return Ok((position, Vec::new(), Event::Nothing));
    };

    let (end, verdict) = try_join(end(store, &position), verdict(store, &first.tenure)).await?;
    let event = Event::of_claims(end.is_some(), claims.iter().any(|it| it.is_forced), verdict);
    Ok((position, claims, event))
}

/// Appends a primary to the chain again, after the claims from the cancelled one to the last. Does nothing if the chain has grown.
pub(crate) async fn reclaim(
    store: &Store,
    primary: &Tenure,
    cancelled: &Successor,
    last: &Successor,
) -> Result<(), Error> {
    let name = format!("{}.{}", primary.name, cancelled.tenure.name);
    let own = Successor {
        tenure: Tenure { cluster: primary.cluster, name },
        is_forced: true,
        needs_handover: false,
        start: Point::default(),
        parameters: BTreeMap::new(),
    };
    propose_successor(store, &last.tenure, &own).await.map(drop)
}

/// Returns the event of the standby that claims the tenure `own`, with the handover if it waits for that of a `primary`.
pub(crate) async fn progress(
    store: &Store,
    own: &Tenure,
    primary: Option<&Tenure>,
) -> Result<(Event, Option<End>), Error> {
    let end = match primary {
        Some(primary) => end(store, primary).await?,
        None => None,
    };
    let is_handed_over = end.as_ref().map(|it| matches!(it, End::Handover(_)));
    Ok((Event::of_promotion(successor(store, own).await?.is_some(), is_handed_over), end))
}

/// Returns true if `own` is in the chain, and every other cluster from `first` up to it has said that it accepts no writes.
pub(crate) async fn are_fenced(store: &Store, first: &Tenure, own: &Tenure) -> Result<bool, Error> {
    let mut tenures = vec![first.clone()];
    tenures.extend(chain(store, first).await?.into_iter().map(|it| it.tenure));
    let Some(index) = tenures.iter().position(|it| it == own) else { return Ok(false) };

    // A cluster begins a tenure only after its earlier ones have ended.
    let mut clusters = vec![own.cluster];
    for tenure in tenures[..index].iter().rev() {
        if !clusters.contains(&tenure.cluster) && !Flag::Fenced.is_raised(store, tenure).await? {
            return Ok(false);
        }
        clusters.push(tenure.cluster);
    }
    Ok(true)
}

/// Appends `own` to the chain that passes through `first`, unless it is in it already. No tenure before it can be handed over
/// afterwards. Returns the other clusters' claims on the way.
pub(crate) async fn force(
    store: &Store,
    first: &Tenure,
    own: &Successor,
) -> Result<Vec<Successor>, Error> {
    let (mut tenure, mut passed) = (first.clone(), Vec::new());
    loop {
        let next = propose_successor(store, &tenure, own).await?;
        propose_end(store, &tenure, &End::Forced).await?;
        if next.tenure == own.tenure {
            return Ok(passed);
        }
        tenure = next.tenure.clone();
        passed.push(next);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use plinth_backup::{Destinations, MemoryBucket};
    use plinth_runtime::Runtime;
    use plinth_system_config::backup::Location;
    use plinth_types::ClusterId;

    use super::*;

    fn claim(name: &str, is_forced: bool) -> Successor {
        let tenure = Tenure { cluster: ClusterId(1), name: name.to_owned() };
        Successor {
            tenure,
            is_forced,
            needs_handover: !is_forced,
            start: Point::default(),
            parameters: [("logs".to_owned(), 3)].into(),
        }
    }

    async fn store() -> Store {
        let destinations: Arc<dyn Destinations> = Arc::new(MemoryBucket::default());
        let location = Location { url: "s3://b".to_owned(), ..Location::default() };
        Store::open(&Runtime::real(), &destinations, &location).await.unwrap()
    }

    #[tokio::test]
    async fn a_tenure_has_one_successor_and_a_forced_one_goes_to_the_end_of_the_chain() {
        let (store, a) = (store().await, claim("a", false).tenure);
        let (b, c) = (claim("b", false), claim("c", true));
        assert_eq!(propose_successor(&store, &a, &b).await.unwrap(), b);
        assert_eq!(propose_successor(&store, &a, &claim("d", false)).await.unwrap(), b);

        for _ in 0..2 {
            assert_eq!(force(&store, &a, &c).await.unwrap(), std::slice::from_ref(&b));
        }
        assert_eq!(successor(&store, &b.tenure).await.unwrap().as_ref(), Some(&c));
        assert_eq!(successor(&store, &c.tenure).await.unwrap(), None);

        // The primary is too late to hand over to the first successor.
        let late = End::Handover(Handover { timeline: "t".to_owned(), version: Version(5) });
        assert_eq!(propose_end(&store, &a, &late).await.unwrap(), End::Forced);
    }

    #[tokio::test]
    async fn a_primary_continues_after_a_cancelled_claim_until_a_forced_one() {
        let (store, a, b) = (store().await, claim("a", false).tenure, claim("b", false));
        propose_successor(&store, &a, &b).await.unwrap();
        assert_eq!(claims(&store, &a).await.unwrap().2, Event::Requested);

        for proposed in [Verdict::Cancelled, Verdict::Accepted] {
            let verdict = propose_verdict(&store, &b.tenure, proposed).await.unwrap();
            assert_eq!(verdict, Verdict::Cancelled);
        }
        assert_eq!(claims(&store, &a).await.unwrap().2, Event::Cancelled);

        reclaim(&store, &a, &b, &b).await.unwrap();
        let (position, _, event) = claims(&store, &a).await.unwrap();
        assert_eq!((position.name.as_str(), event), ("a.b", Event::Nothing));
        assert_eq!(progress(&store, &b.tenure, Some(&a)).await.unwrap().0, Event::Replaced);

        force(&store, &a, &claim("c", true)).await.unwrap();
        assert_eq!(claims(&store, &a).await.unwrap().2, Event::Replaced);
    }

    #[tokio::test]
    async fn a_successor_waits_for_the_word_of_every_cluster_before_it() {
        let store = store().await;
        let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, cluster)| {
            let mut claim = claim(name, true);
            claim.tenure.cluster = ClusterId(cluster);
            claim
        });
        force(&store, &a.tenure, &b).await.unwrap();
        force(&store, &a.tenure, &c).await.unwrap();

        for earlier in [&b, &a] {
            assert!(!are_fenced(&store, &a.tenure, &c.tenure).await.unwrap());
            Flag::Fenced.raise(&store, &earlier.tenure).await.unwrap();
        }
        assert!(are_fenced(&store, &a.tenure, &c.tenure).await.unwrap());
        assert!(!are_fenced(&store, &a.tenure, &claim("d", true).tenure).await.unwrap());
    }

    #[test]
    fn the_stored_form_never_changes() {
        let handover = End::Handover(Handover { timeline: "t".to_owned(), version: Version(5) });
        let stored = serde_json::to_string(&(claim("b", true), handover, End::Forced)).unwrap();
        let expected = concat!(
            r#"[{"tenure":{"cluster":"00000000000000000000000000000001","name":"b"},"is_forced":true,"#,
            r#""start":{"version":"0","unix_ms":0},"parameters":{"logs":3}},{"handover":{"timeline":"t","version":"5"}},"forced"]"#
        );
        assert_eq!(stored, expected);
        let planned = serde_json::to_string(&claim("b", false)).unwrap();
        assert!(planned.contains(r#""is_forced":false,"needs_handover":true,"#), "{planned}");
        let verdicts = serde_json::to_string(&[Verdict::Accepted, Verdict::Cancelled]).unwrap();
        assert_eq!(verdicts, r#"["accepted","cancelled"]"#);
    }
}
