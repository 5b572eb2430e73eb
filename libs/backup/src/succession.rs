//! The objects through which a standby takes over from its primary (ADR 45).
//!
//! | name below `standby/TENURE/` | written by | meaning |
//! |---|---|---|
//! | `attached` | any standby | The primary must upload even while it is idle. |
//! | `successor` | the standby that is promoted | The primary must stop accepting writes. |
//! | `end` | the primary, or a standby that does not wait for it | The tenure has ended, with or without its last commits. |
//!
//! `successor` and `end` are created only once and never deleted, so all clusters agree on them. The successors form a chain,
//! whose last tenure is the primary's.

use std::collections::BTreeMap;

use plinth_system_config::Parameters;
use plinth_system_config::backup::{Point, Tenure};
use plinth_types::Version;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::envelope::{self, OpenError};
use crate::{Error, Store};

const ATTACHED: &str = "attached";
const SUCCESSOR: &str = "successor";
const END: &str = "end";

/// A standby that runs attaches itself again at this many segment intervals.
pub(crate) const ATTACH_INTERVALS: u32 = 5;

/// The claim of a standby that is being promoted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) tenure: Tenure,
    /// True if it does not wait for the primary.
    pub(crate) is_forced: bool,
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

/// Tells a primary that it has a standby.
pub(crate) async fn attach(store: &Store, primary: &Tenure) -> Result<(), Error> {
    settle(store, &name(primary, ATTACHED), &()).await
}

/// Withdraws the notice of all standbys. Those that still run [attach] themselves again.
pub(crate) async fn detach(store: &Store, primary: &Tenure) -> Result<(), Error> {
    store.bucket.delete(vec![name(primary, ATTACHED)]).await
}

pub(crate) async fn is_attached(store: &Store, primary: &Tenure) -> Result<bool, Error> {
    Ok(store.bucket.get(name(primary, ATTACHED)).await?.is_some())
}

pub(crate) async fn successor(store: &Store, tenure: &Tenure) -> Result<Option<Successor>, Error> {
    load(store, &name(tenure, SUCCESSOR)).await
}

/// Proposes a successor, and returns the one that the tenure has.
pub(crate) async fn propose_successor(
    store: &Store,
    tenure: &Tenure,
    own: &Successor,
) -> Result<Successor, Error> {
    settle(store, &name(tenure, SUCCESSOR), own).await
}

pub(crate) async fn end(store: &Store, tenure: &Tenure) -> Result<Option<End>, Error> {
    load(store, &name(tenure, END)).await
}

/// Proposes an end, and returns the one that the tenure has.
pub(crate) async fn propose_end(store: &Store, tenure: &Tenure, end: &End) -> Result<End, Error> {
    settle(store, &name(tenure, END), end).await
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

/// Creates an object unless it exists, and returns its content in either case.
async fn settle<T: Serialize + DeserializeOwned>(
    store: &Store,
    name: &str,
    content: &T,
) -> Result<T, Error> {
    if let Some(existing) = load(store, name).await? {
        return Ok(existing);
    }

    let salt = store.runtime.random_u128().to_be_bytes();
    let sealed = (serde_json::to_vec(content).ok())
        .and_then(|json| envelope::seal(name, (1, &json), store.key.as_ref(), salt))
        .ok_or_else(|| Error::Refused(format!("cannot encode {name}")))?;
    store.bucket.create(name.to_owned(), sealed).await?;

    let created = load(store, name).await?;
    created.ok_or_else(|| Error::Unavailable(format!("{name} was written, but cannot be read yet")))
}

async fn load<T: DeserializeOwned>(store: &Store, name: &str) -> Result<Option<T>, Error> {
    let Some(sealed) = store.bucket.get(name.to_owned()).await? else { return Ok(None) };
    let content = envelope::open(name, &sealed, store.key.as_ref())
        .and_then(|json| serde_json::from_slice(&json).map_err(|_| OpenError::Malformed));

    let url = store.location.url.trim_end_matches('/');
    content.map(Some).map_err(|error| Error::Settings(format!("cannot read {url}/{name}: {error}")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use plinth_runtime::Runtime;
    use plinth_system_config::backup::Location;
    use plinth_types::ClusterId;

    use super::*;
    use crate::{Destinations, MemoryBucket};

    fn claim(name: &str, is_forced: bool) -> Successor {
        let tenure = Tenure { cluster: ClusterId(1), name: name.to_owned() };
        Successor {
            tenure,
            is_forced,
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

    #[test]
    fn the_stored_form_never_changes() {
        let handover = End::Handover(Handover { timeline: "t".to_owned(), version: Version(5) });
        let stored = serde_json::to_string(&(claim("b", true), handover, End::Forced)).unwrap();
        let expected = concat!(
            r#"[{"tenure":{"cluster":"00000000000000000000000000000001","name":"b"},"is_forced":true,"#,
            r#""start":{"version":"0","unix_ms":0},"parameters":{"logs":3}},{"handover":{"timeline":"t","version":"5"}},"forced"]"#
        );
        assert_eq!(stored, expected);
    }
}
