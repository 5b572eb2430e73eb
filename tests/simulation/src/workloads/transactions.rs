//! The workloads of transactions and the model's clients ([`plinth_test_histories`]), over the simulated network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use http::{Request, Response};
use plinth_api::TransportError;
use plinth_test_histories::model::{Model, Options};
use plinth_test_histories::users::{Lost, User, World};

use crate::scene::Scene;

/// The longest pause between two transactions of a user.
const PAUSE: Duration = Duration::from_millis(120);
/// The same for the model's clients. It does not follow the seed's pace, or slow seeds would check too little.
const MODEL_PAUSE: Duration = Duration::from_millis(250);
/// How late a lease may expire in a healed cluster. `tests/api/leases.rs` has the exact bounds.
const LEASE_SLACK: Duration = Duration::from_secs(10);

/// Prepares the model's clients for the scene's gateways.
pub(super) fn model(scene: &Scene, leases: bool) -> Model {
    let options = Options { pause: MODEL_PAUSE, leases, lease_slack: LEASE_SLACK };
    Model::new(Arc::new(Gateways(scene.clone())), options)
}

/// Returns the world that sends requests to the scene's gateways.
pub(super) fn world(scene: Scene) -> Arc<dyn World> {
    Arc::new(Gateways(scene))
}

/// A user of the scene's gateways.
pub(crate) fn user(scene: &Scene) -> User {
    User::new(Arc::new(Gateways(scene.clone())), scene.journal.clone(), "users")
}

struct Gateways(Scene);

impl World for Gateways {
    fn gateways(&self) -> usize {
        self.0.gateways.len()
    }

    fn random(&self) -> u64 {
        self.0.random.next_u64()
    }

    fn is_working(&self) -> bool {
        self.0.is_working()
    }

    fn pause(&self) -> Duration {
        PAUSE.saturating_mul(self.0.pace)
    }

    fn send(
        &self,
        gateway: usize,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Result<Response<Bytes>, Lost>> {
        let gateway = self.0.gateways[gateway].1.clone();
        async move {
            gateway.forward(request).await.map_err(|error| match error {
                TransportError::Connect { .. } => Lost::NotSent(error.to_string()),
                _ => Lost::Unanswered(error.to_string()),
            })
        }
        .boxed()
    }
}
