//! Runs cases side by side on one server, each below a prefix of its own.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;

use anyhow::{Context as _, anyhow, ensure};
use etcd_client::{
    Client, Error, Event, EventType, GetOptions, KeyValue, PutOptions, ResponseHeader,
    WatchOptions, WatchResponse, WatchStream,
};
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all};
use plinth_test_processes::PATIENCE;
use tokio::time::timeout;
use tonic::Code;

use crate::Outcome;

pub(crate) type Case = (&'static str, fn(Session) -> LocalBoxFuture<'static, Outcome>);

/// Makes an array of [`Case`]s from paths of async functions.
macro_rules! cases {
    ($($module:ident::$name:ident),* $(,)?) => {
        [$({
            let name = concat!(stringify!($module), "::", stringify!($name));
            let case: $crate::cases::Case = (name, |session| Box::pin($module::$name(session)));
            case
        }),*]
    };
}
pub(crate) use cases;

/// Runs all cases to their end, and names each that failed.
pub(crate) fn run(url: &str, cases: &[Case]) -> Outcome {
    let attempt = async |(name, case): &Case| {
        let outcome = async { case(Session::connect(url, &format!("{name}/")).await?).await };
        let failure = match timeout(PATIENCE, AssertUnwindSafe(outcome).catch_unwind()).await {
            Ok(Ok(outcome)) => outcome.err()?,
            Ok(Err(_)) => anyhow!("it panicked; see above"),
            Err(_) => anyhow!("it did not finish in {PATIENCE:?}"),
        };
        Some(format!("{name}: {failure:#}"))
    };
    let failures = block_on(async { Ok(join_all(cases.iter().map(attempt)).await) })?;
    let failures: Vec<String> = failures.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs a future. Tests themselves are synchronous, because a cluster's HTTP client must not be used inside a runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

/// A connection, and the prefix of the keys that its case may use.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) url: String,
    pub(crate) prefix: String,
}

impl Session {
    pub(crate) async fn connect(url: &str, prefix: &str) -> anyhow::Result<Session> {
        let client = Client::connect([url], None).await?;
        Ok(Session { client, url: url.to_owned(), prefix: prefix.to_owned() })
    }

    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Writes a key, and returns the revision.
    pub(crate) async fn put(&self, name: &str, value: &str) -> anyhow::Result<i64> {
        self.put_leased(name, value, 0).await
    }

    pub(crate) async fn put_leased(
        &self,
        name: &str,
        value: &str,
        lease: i64,
    ) -> anyhow::Result<i64> {
        let options = Some(PutOptions::new().with_lease(lease));
        Ok(revision(self.client.kv_client().put(self.key(name), value, options).await?.header()))
    }

    pub(crate) async fn get(&self, name: &str) -> anyhow::Result<Option<KeyValue>> {
        Ok(self.client.kv_client().get(self.key(name), None).await?.kvs().first().cloned())
    }

    /// Reads all keys of the case. Returns them as [`Session::show`] does, with the count and `more`.
    pub(crate) async fn list(&self, options: GetOptions) -> anyhow::Result<(String, i64, bool)> {
        let page = self.client.kv_client().get(self.key(""), Some(options.with_prefix())).await?;
        Ok((self.show(page.kvs()), page.count(), page.more()))
    }

    pub(crate) async fn grant(&self, ttl: i64) -> anyhow::Result<i64> {
        Ok(self.client.lease_client().grant(ttl, None).await?.id())
    }

    /// Watches all keys of the case, and waits for the confirmation.
    pub(crate) async fn watch(&self, options: WatchOptions) -> anyhow::Result<WatchStream> {
        let mut client = self.client.watch_client();
        let mut stream = client.watch(self.key(""), Some(options.with_prefix())).await?;
        let first = next(&mut stream).await?;
        ensure!(first.created() && !first.canceled(), "the watch was not created: {first:?}");
        Ok(stream)
    }

    /// Formats rows as `a=1 b=2`, without the prefix.
    pub(crate) fn show<'a>(&self, rows: impl IntoIterator<Item = &'a KeyValue>) -> String {
        let show = |row: &KeyValue| {
            let name = row.key().strip_prefix(self.prefix.as_bytes()).unwrap_or(row.key());
            format!("{}={}", name.escape_ascii(), row.value().escape_ascii())
        };
        rows.into_iter().map(show).collect::<Vec<_>>().join(" ")
    }

    /// Formats events as `a=1 -b=`, where a minus marks a deletion.
    pub(crate) fn show_events(&self, events: &[Event]) -> String {
        let show = |event: &Event| match event.event_type() {
            EventType::Put => self.show(event.kv()),
            EventType::Delete => format!("-{}", self.show(event.kv())),
        };
        events.iter().map(show).collect::<Vec<_>>().join(" ")
    }
}

pub(crate) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.expect("a header").revision()
}

/// Returns a row's create revision, mod revision, change count and lease.
pub(crate) fn fields(row: Option<&KeyValue>) -> (i64, i64, i64, i64) {
    let row = row.expect("a row");
    (row.create_revision(), row.mod_revision(), row.version(), row.lease())
}

pub(crate) async fn next(stream: &mut WatchStream) -> anyhow::Result<WatchResponse> {
    stream.message().await?.context("the watch stream has ended")
}

/// Reads responses until they have had `count` events.
pub(crate) async fn events(stream: &mut WatchStream, count: usize) -> anyhow::Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < count {
        let response = next(stream).await?;
        ensure!(!response.canceled(), "the watch was cancelled: {response:?}");
        events.extend_from_slice(response.events());
    }
    Ok(events)
}

/// Returns the code and the message with which a call was refused.
#[track_caller]
pub(crate) fn refusal(result: Result<impl Debug, Error>) -> (Code, String) {
    match result {
        Err(Error::GRpcStatus(status)) => (status.code(), status.message().to_owned()),
        other => panic!("not a refusal: {other:?}"),
    }
}

/// Clients recognize etcd's errors by both code and text.
#[track_caller]
pub(crate) fn assert_refused(result: Result<impl Debug, Error>, code: Code, text: &str) {
    assert_eq!(refusal(result), (code, format!("etcdserver: {text}")));
}
