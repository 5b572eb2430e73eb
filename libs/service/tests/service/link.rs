//! Calls that travel on links.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::{CallError, ErrorCode, Target, TransportError};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{Exit, Peers, Secrets, Sender, Transport};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, sleep};

use crate::fixture::{DROP_OFF, HOLD, Hosted, PATIENCE, Parcel, host, host_with, secret, within};

/// Another service.
fn caller(secrets: Secrets) -> (Peers, ScopeGuard) {
    let (scope, life) = Scope::new();
    let service = Some("log-1@node-2".parse().unwrap());
    let sender = Sender { service, secrets };
    (Peers::new(Transport::new(Runtime::real(), scope, &sender)), life)
}

fn parcel(weight: u32) -> Parcel {
    Parcel { weight, labels: vec![7; 3] }
}

async fn until(met: impl Fn() -> bool) {
    within(async {
        while !met() {
            sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// The line of a service's metrics that counts the requests of a route.
fn requests(hosted: &Hosted, route: &str) -> String {
    let metrics = hosted.context.metrics().render();
    let mut counts = metrics.lines().filter(|line| line.contains("http_requests_total"));
    counts.find(|line| line.contains(route)).unwrap_or_default().to_owned()
}

#[tokio::test]
async fn many_calls_share_a_link_and_none_waits_for_another() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let target = hosted.target();
    let began = Instant::now();
    let calls = (0..500u32).map(|call| {
        let (peers, target) = (&peers, &target);
        async move {
            let sent = parcel(if call == 0 { 400 } else { 20 + call % 7 });
            let heard = peers.call(target, &HOLD, &sent, None, PATIENCE).await.unwrap();
            assert_eq!(heard, sent);
            began.elapsed()
        }
    });
    let took = within(join_all(calls)).await;
    let slowest = took[0];
    assert!(took[1..].iter().all(|took| *took < slowest), "{took:?}");
    assert_eq!(hosted.handled(), 500);
    let links = requests(&hosted, "route=\"/v1/link\"");
    assert!(links.contains("status=\"101\"") && links.ends_with(" 1"), "{links}");
    let counted = requests(&hosted, "route=\"/v1/held\"");
    assert!(counted.ends_with(" 500"), "{counted}");
}

#[tokio::test]
async fn a_one_way_call_is_handled_and_gets_no_response() {
    let hosted = host().await;
    let (scope, _life) = Scope::new();
    let service = Some("log-1@node-2".parse().unwrap());
    let sender = Sender { service, secrets: Secrets::default() };
    let transport = Transport::new(Runtime::real(), scope, &sender);
    let (peers, target) = (Peers::new(transport.clone()), hosted.target());

    // The handler refuses the second parcel, and holds the third for longer than the call may take.
    for weight in [0, 13, 600_000] {
        peers.call(&target, &DROP_OFF, &parcel(weight), None, PATIENCE).await.unwrap();
    }
    until(|| hosted.handled() == 3 && hosted.held.load(Ordering::SeqCst) == 1).await;
    peers.call(&target, &HOLD, &parcel(20), None, PATIENCE).await.unwrap();
    assert_eq!(transport.arrivals_from(&target), 1, "only the last call has a response");

    transport.disable_links();
    let refused = peers.call(&target, &DROP_OFF, &parcel(13), None, PATIENCE).await;
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::Conflict));
}

#[tokio::test]
async fn a_problem_comes_whole() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let refused = peers.call(&hosted.target(), &HOLD, &parcel(13), None, PATIENCE).await;
    let Err(CallError::Problem(problem)) = refused else { panic!("{refused:?}") };
    assert_eq!((problem.code, problem.facts["weight"].as_str()), (ErrorCode::Conflict, "13"));
}

#[tokio::test]
async fn cancelling_a_call_ends_its_handler() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let target = hosted.target();
    let sent = parcel(60_000);
    let hold = HOLD;
    let call = peers.call(&target, &hold, &sent, None, Duration::from_millis(100));
    let error = call.await.unwrap_err();
    assert!(matches!(error, CallError::Transport(TransportError::Timeout { .. })), "{error}");
    until(|| hosted.held.load(Ordering::SeqCst) == 0).await;
    peers.call(&target, &HOLD, &parcel(0), None, PATIENCE).await.unwrap();
}

#[tokio::test]
async fn a_call_without_time_leaves_the_link_to_the_others() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let (target, hold, sent) = (hosted.target(), HOLD, parcel(200));
    let patient = peers.call(&target, &hold, &sent, None, PATIENCE);
    let hasty = async {
        until(|| hosted.held.load(Ordering::SeqCst) == 1).await;
        peers.call(&target, &HOLD, &parcel(100), None, Duration::from_millis(5)).await
    };
    let (answer, late) = tokio::join!(patient, hasty);
    assert_eq!(answer.unwrap(), sent);
    late.unwrap_err();
}

#[tokio::test]
async fn a_service_that_ends_finishes_what_it_was_asked() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let target = hosted.target();
    let sent = parcel(100);
    let hold = HOLD;
    let call = peers.call(&target, &hold, &sent, None, PATIENCE);
    let end = async {
        until(|| hosted.held.load(Ordering::SeqCst) == 1).await;
        hosted.end.send(Exit::clean()).unwrap();
    };
    let (answer, ()) = tokio::join!(call, end);
    assert_eq!(answer.unwrap(), sent);
    within(hosted.exit).await.unwrap();
    let error = peers.call(&target, &HOLD, &sent, None, PATIENCE).await.unwrap_err();
    assert!(error.had_no_effect(), "{error}");
}

#[tokio::test]
async fn a_service_that_dies_breaks_its_calls() {
    let hosted = host().await;
    let (peers, _life) = caller(Secrets::default());
    let target = hosted.target();
    let sent = parcel(60_000);
    let hold = HOLD;
    let call = peers.call(&target, &hold, &sent, None, PATIENCE);
    let kill = async {
        until(|| hosted.held.load(Ordering::SeqCst) == 1).await;
        drop(hosted.life);
    };
    let (answer, ()) = tokio::join!(call, kill);
    let error = answer.unwrap_err();
    assert!(matches!(error, CallError::Transport(TransportError::Broken { .. })), "{error}");
}

#[tokio::test]
async fn nobody_but_services_gets_a_link() {
    let secrets = |text| Secrets { cluster: Some(secret(text)), administrator: None };
    let hosted = host_with(secrets("the-clusters-own-secret-long-enough")).await;
    let (peers, _life) = caller(secrets("the-clusters-own-secret-long-enough"));
    peers.call(&hosted.target(), &HOLD, &parcel(0), None, PATIENCE).await.unwrap();
    let (strangers, _life) = caller(secrets("another-secret-which-is-long-enough"));
    let refused = strangers.call(&hosted.target(), &HOLD, &parcel(0), None, PATIENCE).await;
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
    assert_eq!(hosted.handled(), 1);
}

/// A peer whose first connection is a link on which nothing comes, or is refused as a release without links does.
async fn deaf_or_old(is_old: bool) -> (Target, ScopeGuard) {
    let mut listener = Runtime::real().network().bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (scope, life) = Scope::new();
    let inner = scope.clone();
    drop(scope.spawn("peer", async move {
        let mut is_first = true;
        while let Ok((stream, _)) = listener.accept().await {
            let is_deaf = std::mem::replace(&mut is_first, false) && !is_old;
            drop(inner.spawn("conversation", async move {
                let mut stream = BufReader::new(stream);
                loop {
                    let (mut first, mut line, mut length) = (String::new(), String::new(), 0);
                    stream.read_line(&mut first).await.unwrap();
                    while stream.read_line(&mut line).await.unwrap_or(0) > 2 {
                        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                            length = value.trim().parse().unwrap();
                        }
                        line.clear();
                    }
                    stream.read_exact(&mut vec![0; length]).await.unwrap();
                    let answer = match (first.contains("/v1/link"), is_deaf) {
                        (true, true) => "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: plinth-link/1\r\n\r\n",
                        (true, false) => "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
                        (false, _) => "HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n{\"weight\":5}",
                    };
                    stream.write_all(answer.as_bytes()).await.unwrap();
                    if is_deaf {
                        std::future::pending::<()>().await;
                    }
                }
            }));
        }
    }));
    let incarnation = Some(plinth_types::Incarnation(5));
    (Target { address, incarnation }, life)
}

#[tokio::test]
async fn a_release_without_links_is_called_by_http() {
    let (target, _peer) = deaf_or_old(true).await;
    let (peers, _life) = caller(Secrets::default());
    for _ in 0..3 {
        let heard = peers.call(&target, &HOLD, &parcel(1), None, PATIENCE).await.unwrap();
        assert_eq!(heard.weight, 5);
    }
}

#[tokio::test]
async fn a_link_on_which_nothing_comes_is_given_up() {
    let (target, _peer) = deaf_or_old(false).await;
    let (peers, _life) = caller(Secrets::default());
    let limit = Duration::from_millis(500);
    let error = peers.call(&target, &HOLD, &parcel(1), None, limit).await.unwrap_err();
    assert!(matches!(error, CallError::Transport(TransportError::Timeout { .. })), "{error}");
    let answered =
        async { while peers.call(&target, &HOLD, &parcel(1), None, limit).await.is_err() {} };
    within(answered).await;
}
