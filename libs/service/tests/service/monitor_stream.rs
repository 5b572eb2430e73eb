//! The monitor stream, from both ends.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_api::Target;
use plinth_api::common::MonitorLine;
use plinth_runtime::{EventLoop, Listener, Network, Placement, Runtime, Scope, Stream};
use plinth_service::{Exit, MonitorEnd, Secrets, watch};
use plinth_types::{Epoch, Incarnation};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::fixture::{Hosted, PATIENCE, host, host_in, within};

/// Longer than any test: an end that is seen was seen because the stream ended.
const SILENCE: Duration = PATIENCE;

type Watched = (mpsc::UnboundedReceiver<MonitorLine>, tokio::task::JoinHandle<Option<MonitorEnd>>);

fn watched(watcher: &Hosted, target: Target) -> Watched {
    let (lines, received) = mpsc::unbounded_channel();
    let context = watcher.context.clone();
    let task =
        async move { watch(&context, &target, || SILENCE, |line| lines.send(line).unwrap()).await };
    (received, watcher.context.scope().spawn("watch", task))
}

#[tokio::test]
async fn a_change_is_seen_and_lines_keep_coming() {
    let (watcher, hosted) = (host().await, host().await);
    let (mut lines, _end) = watched(&watcher, hosted.target());
    let first = within(lines.recv()).await.unwrap();
    assert_eq!((first.epoch, first.state.as_str()), (Epoch(0), "starting"));
    hosted.context.set_epoch(Epoch(4));
    hosted.context.set_state("locking");
    let wanted = MonitorLine::new(Epoch(4), "locking");
    while within(lines.recv()).await.unwrap() != wanted {}
    for _ in 0..3 {
        assert_eq!(within(lines.recv()).await.unwrap(), wanted);
    }
}

#[tokio::test]
async fn an_exit_gives_its_reason_as_the_last_line() {
    let (watcher, hosted) = (host().await, host().await);
    let (mut lines, end) = watched(&watcher, hosted.target());
    within(lines.recv()).await.unwrap();
    hosted.end.send(Exit::failure("log-2@node-2 is gone")).unwrap();
    let end = within(end).await.unwrap().unwrap();
    assert_eq!(
        end,
        MonitorEnd::Exited { reason: "log-2@node-2 is gone".to_owned(), suspects: vec![] }
    );
    assert_eq!(within(hosted.exit).await.unwrap(), Some(Exit::failure("log-2@node-2 is gone")));
}

#[tokio::test]
async fn a_killed_process_is_noticed_by_the_end_of_its_stream() {
    let (watcher, hosted) = (host().await, host().await);
    let (mut lines, end) = watched(&watcher, hosted.target());
    within(lines.recv()).await.unwrap();
    let killed = Instant::now();
    drop(hosted.life);
    let end = within(end).await.unwrap().unwrap();
    assert!(matches!(end, MonitorEnd::Gone { .. }), "{end:?}");
    assert!(killed.elapsed() < SILENCE / 4, "the end itself was seen, not silence");
}

#[tokio::test]
async fn nobody_there_or_somebody_else_is_gone() {
    let (watcher, hosted) = (host().await, host().await);
    let mut target = hosted.target();
    target.incarnation = Some(Incarnation(1));
    let (_lines, end) = watched(&watcher, target);
    let MonitorEnd::Gone { detail } = within(end).await.unwrap().unwrap() else { panic!() };
    assert!(detail.contains("wrong_incarnation"), "{detail}");

    let target = hosted.target();
    drop(hosted.life);
    within(hosted.exit).await.unwrap();
    let (_lines, end) = watched(&watcher, target);
    assert!(matches!(within(end).await.unwrap().unwrap(), MonitorEnd::Gone { .. }));
}

#[tokio::test]
async fn a_mute_process_is_silent_whether_it_answered_once_or_never() {
    let watcher = host().await;
    for head in ["", "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"] {
        let mut listener = Runtime::real().network().bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let unresponsive = watcher.context.scope().spawn("unresponsive", async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(head.as_bytes()).await.unwrap();
            // Reads until the watcher hangs up.
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        });
        let silence = Duration::from_secs(1);
        let target = Target::address(&address);
        let end = watch(&watcher.context, &target, || silence, |_| ());
        assert_eq!(within(end).await, MonitorEnd::Silent { after: silence }, "{head:?}");
        assert_eq!(within(unresponsive).await.unwrap(), Some(()), "the watcher hung up");
    }
}

/// A network whose handshakes never finish.
struct EndlessHandshakes(Arc<dyn Network>);

impl Network for EndlessHandshakes {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        self.0.bind(address)
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test]
async fn a_process_that_is_slow_to_connect_is_silent_and_not_gone() {
    let runtime = Runtime::real()
        .with_network(|plain| Arc::new(EndlessHandshakes(plain)) as Arc<dyn Network>);
    let (watcher, hosted) = (host_in(runtime, Secrets::default()).await, host().await);

    let (target, silence) = (hosted.target(), Duration::from_millis(100));
    let end = watch(&watcher.context, &target, || silence, |_| ());
    assert_eq!(within(end).await, MonitorEnd::Silent { after: silence });
}

#[tokio::test]
async fn stall_of_the_watcher_is_not_silence_of_the_watched() {
    let (watcher, hosted) = (host().await, host().await);
    let (target, silence) = (hosted.target(), Duration::from_millis(400));
    let (heard, mut lines) = mpsc::unbounded_channel();
    let watching = watch(&watcher.context, &target, || silence, |line| heard.send(line).unwrap());
    let stalling = async {
        lines.recv().await;
        // Both ends share this thread.
        let began = Instant::now();
        while began.elapsed() < silence + silence / 2 {
            std::hint::spin_loop();
        }
        for _ in 0..3 {
            lines.recv().await;
        }
    };
    tokio::select! {
        biased;
        end = watching => panic!("{end:?}"),
        () = within(stalling) => {}
    }
}

/// Watches a service whose only thread is blocked for some time. Returns the end of the watch, or `None` if lines
/// still arrive afterwards.
async fn watch_blocked(
    [watching, watched]: [Runtime; 2],
    blocked_for: Duration,
    silence: Duration,
) -> Option<MonitorEnd> {
    let (scope, _guard) = Scope::on(&EventLoop::start("watched", 0).unwrap(), Placement::Pinned);
    let starting = scope.spawn("starting", host_in(watched, Secrets::default()));
    let hosted = within(starting).await.unwrap().unwrap();
    let watcher = host_in(watching, Secrets::default()).await;
    // A service is a neighbour once its first task has run.
    scope.spawn("waiting", async {}).await.unwrap();

    let target = hosted.target();
    let (heard, mut lines) = mpsc::unbounded_channel();
    let watching = watch(&watcher.context, &target, || silence, |line| heard.send(line).unwrap());
    let (release, released) = std::sync::mpsc::channel::<()>();
    let blocking = async {
        for _ in 0..3 {
            lines.recv().await;
        }
        let block = async move { released.recv_timeout(blocked_for).is_ok() };
        scope.spawn("blocking", block).await.unwrap();
        while lines.try_recv().is_ok() {}
        lines.recv().await;
    };
    let end = tokio::select! {
        biased;
        end = watching => Some(end),
        () = within(blocking) => None,
    };

    drop(release);
    end
}

#[tokio::test]
async fn a_busy_process_is_not_silent() {
    let (busy, silence) = (Duration::from_millis(900), Duration::from_millis(600));
    let (apart, together) = tokio::join!(
        biased;
        watch_blocked(two_processes(), busy, silence),
        watch_blocked(one_process(), busy, silence),
    );
    assert_eq!((apart, together), (None, None));
}

#[tokio::test]
async fn a_stuck_process_is_silent() {
    let silence = Duration::from_millis(600);
    let (apart, together) = tokio::join!(
        biased;
        watch_blocked(two_processes(), PATIENCE, silence),
        watch_blocked(one_process(), PATIENCE, silence),
    );
    assert_eq!(apart, Some(MonitorEnd::Silent { after: silence }));
    assert_eq!(together, apart);
}

fn two_processes() -> [Runtime; 2] {
    [Runtime::real(), Runtime::real()]
}

fn one_process() -> [Runtime; 2] {
    let runtime = Runtime::real();
    [runtime.clone(), runtime]
}

#[tokio::test]
async fn a_neighbour_is_watched_without_a_connection() {
    let runtime = Runtime::real()
        .with_network(|plain| Arc::new(EndlessHandshakes(plain)) as Arc<dyn Network>);
    let host = || host_in(runtime.clone(), Secrets::default());
    let (watcher, exiting, killed) = (host().await, host().await, host().await);

    let (mut lines, end) = watched(&watcher, exiting.target());
    exiting.context.set_state("locking");
    for _ in 0..3 {
        assert_eq!(within(lines.recv()).await.unwrap(), MonitorLine::new(Epoch(0), "locking"));
    }
    exiting.end.send(Exit::failure("no quorum")).unwrap();
    let exited = MonitorEnd::Exited { reason: "no quorum".to_owned(), suspects: vec![] };
    assert_eq!(within(end).await.unwrap(), Some(exited));

    let (mut lines, end) = watched(&watcher, killed.target());
    within(lines.recv()).await.unwrap();
    drop(killed.life);
    assert!(matches!(within(end).await.unwrap(), Some(MonitorEnd::Gone { .. })));
}
