//! A primary that returns, and finds the planned claim of a silent standby.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::{Destinations, MemoryBucket, Store};
use plinth_runtime::Runtime;
use plinth_system_config::backup::{Location, Tenure};
use plinth_types::ClusterId;
use tokio::time::sleep;

use super::{RESPONSE_INTERVALS, Responder, cancel_old_claim};
use crate::succession::{self, Action, Flag, State, Successor, Verdict};

const INTERVAL: Duration = Duration::from_secs(2);

/// Returns a planned claim as releases 0.4.0 and 0.5.0 store it.
fn old_claim() -> Successor {
    let stored = concat!(
        r#"{"tenure":{"cluster":"00000000000000000000000000000002","name":"b"},"#,
        r#""is_forced":false,"start":{"version":"0","unix_ms":0},"parameters":{}}"#
    );
    serde_json::from_str(stored).unwrap()
}

struct Primary {
    store: Store,
    tenure: Tenure,
    responder: Responder,
}

impl Primary {
    /// Returns a primary that has waited in vain for a sign of life of the claim's standby.
    async fn after_silence(claim: &Successor) -> Primary {
        let destinations: Arc<dyn Destinations> = Arc::new(MemoryBucket::default());
        let location = Location { url: "s3://b".to_owned(), ..Location::default() };
        let store = Store::open(&Runtime::real(), &destinations, &location).await.unwrap();
        let tenure = Tenure { cluster: ClusterId(1), name: "a".to_owned() };
        succession::propose_successor(&store, &tenure, claim).await.unwrap();

        let mut primary = Primary { store, tenure, responder: Responder::default() };
        assert_eq!(primary.look().await, Action::Wait);
        sleep(INTERVAL * (RESPONSE_INTERVALS + 1)).await;
        assert_eq!(primary.look().await, Action::Wait);
        primary
    }

    async fn look(&mut self) -> Action {
        self.responder.settle(&self.store, &self.tenure, State::Primary, INTERVAL).await.unwrap()
    }

    /// Returns true if a cluster that has opened the claim's tenure would step down.
    async fn has_replaced(&self, claim: &Successor) -> bool {
        succession::successor(&self.store, &claim.tenure).await.unwrap().is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_standby_that_was_promoted_without_the_bucket_stays_the_primary() {
    let claim = old_claim();
    let mut primary = Primary::after_silence(&claim).await;

    // The promoted cluster reaches the bucket, and still has the name of its planned claim.
    let forced = Successor { is_forced: true, ..old_claim() };
    succession::force(&primary.store, &primary.tenure, &forced).await.unwrap();
    assert!(!primary.has_replaced(&claim).await);
    assert_eq!(primary.look().await, Action::StepDown);
}

#[tokio::test(start_paused = true)]
async fn an_old_claim_is_accepted_after_a_late_sign_of_life() {
    let claim = old_claim();
    let mut primary = Primary::after_silence(&claim).await;

    // The first response is too late to prove anything, so the primary asks again.
    for expected in [Action::Wait, Action::Wait, Action::HandOver] {
        Flag::Waiting.raise(&primary.store, &claim.tenure).await.unwrap();
        assert_eq!(primary.look().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_cancels_an_old_claim() {
    let claim = old_claim();
    let mut primary = Primary::after_silence(&claim).await;
    assert_eq!(succession::verdict(&primary.store, &claim.tenure).await.unwrap(), None);

    cancel_old_claim(&primary.store, &primary.tenure).await.unwrap();
    assert_eq!(primary.look().await, Action::Wait);
    assert!(primary.has_replaced(&claim).await);
}

#[tokio::test(start_paused = true)]
async fn silence_cancels_a_claim_that_needs_a_handover() {
    let claim = Successor { needs_handover: true, ..old_claim() };
    let primary = Primary::after_silence(&claim).await;

    let verdict = succession::verdict(&primary.store, &claim.tenure).await.unwrap();
    assert_eq!(verdict, Some(Verdict::Cancelled));
    assert!(primary.has_replaced(&claim).await);
}
