//! Calls within a process.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::poll;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Target, TransportError};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{
    Answer, Exit, Host, Json, Operation, Peers, Routes, Secrets, Sender, Transport,
};
use plinth_types::Key;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, yield_now};

use crate::fixture::{DROP_OFF, HOLD, Hosted, PATIENCE, Parcel, host_in, options, within};

#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
struct Label {
    key: Key,
}

const ECHO: Endpoint<Label, Label> = Endpoint::linked_post("/v1/echo");
const COPY: Endpoint<Label, Label> = Endpoint::linked_post("/v1/copy").always_encoded();
const PANIC: Endpoint<Nothing, Nothing> = Endpoint::linked_post("/v1/panic");

async fn echo((): (), label: Label) -> Answer<Label> {
    Ok(Json(label))
}

async fn panic_in_handler((): (), _: Nothing) -> Answer<Nothing> {
    panic!("on purpose");
}

/// A process with a caller.
struct Process {
    runtime: Runtime,
    peers: Peers,
    scope: Scope,
    _life: ScopeGuard,
}

impl Process {
    fn new() -> Process {
        let (runtime, (scope, life)) = (Runtime::real(), Scope::new());
        let service = Some("log-1@node-1".parse().unwrap());
        let sender = Sender { service, secrets: Secrets::default() };
        let peers = Peers::new(Transport::new(runtime.clone(), scope.clone(), &sender));
        Process { runtime, peers, scope, _life: life }
    }

    /// Starts the service of parcels. A test has one thread, so the service is listed after one turn.
    async fn host_parcels(&self) -> Hosted {
        let hosted = host_in(self.runtime.clone(), Secrets::default()).await;
        yield_now().await;
        hosted
    }

    async fn host_labels(&self) -> (Target, JoinHandle<Option<Exit>>) {
        let host = Host::bind(self.runtime.clone(), options(Secrets::default())).await.unwrap();
        let target = Target::from(host.context().pid());
        let routes: Routes = Routes::new()
            .service(Operation::linked_json(&ECHO, echo))
            .service(Operation::linked_json(&COPY, echo))
            .service(Operation::linked_json(&PANIC, panic_in_handler));

        let exit = self.scope.spawn("host", host.run(routes, std::future::pending()));
        yield_now().await;
        (target, exit)
    }

    async fn hold(
        &self,
        target: &Target,
        weight: u32,
        limit: Duration,
    ) -> Result<Parcel, CallError> {
        self.peers.call(target, &HOLD, &Parcel { weight, labels: vec![7] }, None, limit).await
    }
}

fn is_broken(error: &CallError) -> bool {
    matches!(error, CallError::Transport(TransportError::Broken { .. }))
}

#[tokio::test]
async fn a_neighbour_shares_the_callers_bytes_unless_the_endpoint_forbids_it() {
    let process = Process::new();
    let (target, _exit) = process.host_labels().await;

    // No link would take a request of this size.
    let sent = Label { key: Key(vec![7; 2 << 20].into()) };
    for (endpoint, is_shared) in [(ECHO, true), (COPY, false)] {
        let call = Box::pin(process.peers.call(&target, &endpoint, &sent, None, PATIENCE));
        let std::task::Poll::Ready(received) = poll!(call) else {
            panic!("the call waits for another task");
        };
        let received = received.unwrap();
        assert!(received.key == sent.key);
        assert_eq!(received.key.0.as_ptr() == sent.key.0.as_ptr(), is_shared);
    }
}

#[tokio::test]
async fn a_neighbour_returns_problems_and_counts_its_calls() {
    let process = Process::new();
    let hosted = process.host_parcels().await;
    let target = hosted.target();

    let parcel = process.hold(&target, 1, PATIENCE).await.unwrap();
    process.peers.call(&target, &DROP_OFF, &parcel, None, PATIENCE).await.unwrap();
    let refused = process.hold(&target, 13, PATIENCE).await;
    let Err(CallError::Problem(problem)) = refused else { panic!("{refused:?}") };
    assert_eq!((problem.code, problem.facts["weight"].as_str()), (ErrorCode::Conflict, "13"));

    let metrics = hosted.context.metrics().render();
    let counts = metrics.lines().filter(|line| line.contains("http_requests_total{"));
    assert_eq!(counts.filter(|line| line.ends_with(" 1")).count(), 3, "{metrics}");
    assert!(!metrics.contains("/v1/link"), "{metrics}");
}

#[tokio::test]
async fn a_handler_is_dropped_with_its_call_or_at_the_time_limit() {
    let process = Process::new();
    let hosted = process.host_parcels().await;
    let (target, held) = (hosted.target(), || hosted.held.load(Ordering::SeqCst));

    let mut call = Box::pin(process.hold(&target, 600_000, PATIENCE));
    assert!(poll!(&mut call).is_pending());
    assert_eq!(held(), 1);
    drop(call);
    assert_eq!(held(), 0);

    let error = process.hold(&target, 600_000, Duration::from_millis(5)).await.unwrap_err();
    assert!(error.is_late(), "{error}");
    assert_eq!((hosted.handled(), held()), (2, 0));
}

#[tokio::test]
async fn a_neighbour_that_dies_breaks_its_calls_and_its_successor_gets_none() {
    let process = Process::new();
    let hosted = process.host_parcels().await;
    let target = hosted.target();

    let mut call = Box::pin(process.hold(&target, 600_000, PATIENCE));
    assert!(poll!(&mut call).is_pending());
    drop(hosted.life);
    let error = within(call).await.unwrap_err();
    assert!(is_broken(&error), "{error}");
    assert_eq!(hosted.held.load(Ordering::SeqCst), 0);

    let successor = process.host_parcels().await;
    let outdated = Target { address: successor.target().address, ..target };
    let error = process.hold(&outdated, 0, PATIENCE).await.unwrap_err();
    assert_eq!((error.code(), successor.handled()), (Some(ErrorCode::WrongIncarnation), 0));
}

#[tokio::test]
async fn a_panic_ends_the_called_service_and_not_the_caller() {
    let process = Process::new();
    let (target, exit) = process.host_labels().await;

    let error = process.peers.call(&target, &PANIC, &Nothing {}, None, PATIENCE).await.unwrap_err();
    assert!(is_broken(&error), "{error}");
    let exit = within(exit).await.unwrap().unwrap();
    assert!(exit.reason.contains("on purpose"), "{}", exit.reason);
}
