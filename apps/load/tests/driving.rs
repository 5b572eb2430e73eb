//! Loads against servers of the test's own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use parking_lot::Mutex;
use plinth_load::{
    Amount, Import, Load, LoadError, Mix, Operation, Order, Pace, Protocol, drive, import_until,
    start,
};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Longer than any test should take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// A server on loopback that ends when the guard is dropped.
#[expect(clippy::disallowed_methods, reason = "axum serves no other listener here")]
async fn serve(router: Router) -> std::io::Result<(String, ScopeGuard)> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let (scope, guard) = Scope::new();
    drop(scope.spawn("server", async move { axum::serve(listener, router).await }));
    Ok((url, guard))
}

fn puts(url: String) -> Load {
    Load {
        connections: 4,
        timeout: PATIENCE,
        ..Load::new(Protocol::Plinth, vec![url], Mix::only(Operation::Put))
    }
}

#[tokio::test]
async fn an_import_retries_and_resumes_and_its_values_are_verified() {
    type Rows = Arc<Mutex<BTreeMap<String, String>>>;
    for order in [Order::Sorted, Order::Random] {
        let (rows, requests) = (Rows::default(), Arc::new(AtomicU64::new(0)));
        let commit = move |State(rows): State<Rows>, Json(body): Json<Value>| async move {
            if requests.fetch_add(1, Ordering::Relaxed) == 1 {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
            for mutation in body["mutations"].as_array().expect("mutations") {
                let field = |name| mutation["set"][name].as_str().expect("text").to_owned();
                rows.lock().insert(field("key"), field("value"));
            }
            StatusCode::OK
        };
        let read_in_chunks = |State(rows): State<Rows>, Path(key): Path<String>| async move {
            let mut head = rows.lock()[&key].clone();
            let tail = head.split_off(10);
            Body::from_stream(futures::stream::iter([head, tail].map(std::io::Result::Ok)))
        };
        let router = Router::new()
            .route("/v1/transactions", post(commit))
            .route("/v1/keys/{*key}", get(read_in_chunks));
        let (url, _server) = serve(router.with_state(Arc::clone(&rows))).await.expect("a server");
        let (runtime, import) = (Runtime::real(), Arc::new(Import::new(3_500, order)));
        let reads = Load {
            mix: Mix::only(Operation::Get),
            amount: Amount::Requests(20),
            import: Some(Arc::clone(&import)),
            verify: true,
            ..puts(url)
        };
        for count in [350, 3_500] {
            import_until(&runtime, &reads, &import, count).await.expect("written");
            assert_eq!(import.written(), count);
            assert_eq!(rows.lock().len() as u64, count);
            assert_eq!(drive(&runtime, reads.clone()).await.expect("valid").succeeded, 20);
        }
        assert_eq!(import.retries(), BTreeMap::from([("http_503".to_owned(), 1)]));
        let report = drive(&runtime, Load { seed: 2, ..reads }).await.expect("valid");
        assert_eq!(report.errors(), BTreeMap::from([("wrong_value".to_owned(), 20)]));
    }
}

#[tokio::test]
async fn an_import_that_is_always_refused_gives_up() {
    let (url, _server) = serve(Router::new()).await.expect("a server");
    let load = Load { timeout: Duration::from_millis(200), ..puts(url) };
    let result = import_until(&Runtime::real(), &load, &Import::new(10, Order::Sorted), 10).await;
    assert!(matches!(result, Err(LoadError::Import { written: 0, .. })), "{result:?}");
}

#[tokio::test]
async fn failures_are_counted_by_the_servers_code() {
    let count = Arc::new(AtomicU64::new(0));
    let handler = move || {
        let refuse = count.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
        async move {
            if refuse {
                (StatusCode::SERVICE_UNAVAILABLE, r#"{"code":"not_ready"}"#)
            } else {
                (StatusCode::OK, "{}")
            }
        }
    };
    let (url, _server) =
        serve(Router::new().route("/v1/keys/{*key}", put(handler))).await.expect("a server");
    let load = Load { amount: Amount::Requests(40), ..puts(url) };
    let report = drive(&Runtime::real(), load).await.expect("valid");
    assert_eq!((report.succeeded, report.failed), (20, 20));
    assert_eq!(report.errors(), BTreeMap::from([("not_ready".to_owned(), 20)]));
}

#[tokio::test]
async fn nobody_there_is_an_error_of_the_connection() {
    let (url, server) = serve(Router::new()).await.expect("a server");
    drop(server);
    let load = Load { amount: Amount::Requests(3), connections: 1, ..puts(url) };
    let report = drive(&Runtime::real(), load).await.expect("valid");
    assert_eq!(report.succeeded, 0);
    assert_eq!(report.errors(), BTreeMap::from([("connection".to_owned(), 3)]));
}

/// In an open loop a request that had to wait behind a stall is charged for the wait.
#[tokio::test]
async fn an_open_loop_charges_a_stall_to_all_that_waited() {
    let gate = Arc::new(Semaphore::new(0));
    let behind = Arc::clone(&gate);
    let handler = move || {
        let gate = Arc::clone(&behind);
        async move {
            drop(gate.acquire_owned().await);
        }
    };
    let (url, _server) =
        serve(Router::new().route("/v1/keys/{*key}", put(handler))).await.expect("a server");
    // One connection, and a request due every 10 ms.
    let load = Load { connections: 1, pace: Pace::Open(100.0), ..puts(url) };
    let mut driving = start(&Runtime::real(), load).expect("valid");
    let stall = Duration::from_millis(500);
    sleep(stall).await;
    assert_eq!(driving.succeeded(), 0);
    assert!(driving.longest_gap() >= stall);
    gate.add_permits(1);
    while driving.succeeded() < 40 {
        sleep(Duration::from_millis(5)).await;
    }
    let report = driving.report();
    let latency = report.operations[&Operation::Put].latency.clone().expect("some succeeded");
    assert!(latency.max_ms >= 500.0, "{latency:?}");
    // Those that were due during the stall waited for half of it in the middle.
    assert!(latency.mean_ms >= 100.0, "{latency:?}");
}
