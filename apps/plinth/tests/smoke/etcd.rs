//! Uses etcd's port over gRPC. `tests/etcd` has the tests with etcd's own clients.

use anyhow::{Context as _, ensure};
use plinth_etcd::{
    DeleteRangeRequest, DeleteRangeResponse, EventType, PutRequest, PutResponse, RangeRequest,
    RangeResponse, WatchAction, WatchCreateRequest, WatchRequest, WatchResponse,
};
use plinth_grpc::{Connection, Responses};
use plinth_runtime::{Runtime, Scope};
use plinth_test_launcher::cluster::Cluster;
use plinth_test_launcher::{PATIENCE, adjacent_ports, coordinator_ports};
use tokio::time::timeout;

use crate::Outcome;

const KEY: &str = "hello";

async fn connect(scope: &Scope, url: &str) -> anyhow::Result<Connection> {
    let socket = Runtime::real().network().connect(url.trim_start_matches("http://")).await?;
    let (connection, driver) = Connection::handshake(socket, url, 1 << 20).await?;
    drop(scope.spawn("gRPC connection", driver));
    Ok(connection)
}

/// Returns the type and the revision of the only event in the watch's next response.
async fn next_event(watch: &mut Responses) -> anyhow::Result<(i32, i64)> {
    let response: WatchResponse = watch.next().await?;
    let [event] = &response.events[..] else { anyhow::bail!("not one event: {response:?}") };
    Ok((event.kind, event.kv.as_ref().context("an event without a key")?.mod_revision))
}

/// Writes through one node, and watches and reads through another.
async fn put_and_delete(urls: &[String]) -> Outcome {
    let (scope, _guard) = Scope::new();
    let (writer, reader) = (connect(&scope, &urls[0]).await?, connect(&scope, &urls[1]).await?);
    let get = RangeRequest { key: KEY.into(), ..RangeRequest::default() };

    let found: RangeResponse = reader.call("/etcdserverpb.KV/Range", None, &get).await?;
    ensure!(found.kvs.len() == 1 && found.kvs[0].value == "over HTTP", "{found:?}");

    let create = WatchCreateRequest { key: KEY.into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request: Some(WatchAction::Create(create)) };
    let mut watch = reader.stream("/etcdserverpb.Watch/Watch", &request).await?;
    let first: WatchResponse = watch.next().await?;
    ensure!(first.created && !first.canceled, "{first:?}");

    let delete = DeleteRangeRequest { key: KEY.into(), ..DeleteRangeRequest::default() };
    let deleted: DeleteRangeResponse =
        writer.call("/etcdserverpb.KV/DeleteRange", None, &delete).await?;
    let revision = deleted.header.context("no header")?.revision;
    ensure!(next_event(&mut watch).await? == (EventType::Delete.into(), revision));

    let put = PutRequest { key: KEY.into(), value: "over gRPC".into(), ..PutRequest::default() };
    let written: PutResponse = writer.call("/etcdserverpb.KV/Put", None, &put).await?;
    let revision = written.header.context("no header")?.revision;
    ensure!(next_event(&mut watch).await? == (EventType::Put.into(), revision));
    Ok(())
}

#[test]
fn both_apis_serve_the_same_keys_and_a_watch_sees_each_change() -> Outcome {
    let directory = tempfile::tempdir()?;
    let etcd_port = coordinator_ports(1)?[0].to_string();
    let flags = ["--etcd-port", &etcd_port];
    let cluster = Cluster::start_at(directory.path(), adjacent_ports(3)?, &flags)?;
    cluster.put(cluster.gateway()?, KEY, "over HTTP")?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { timeout(PATIENCE, put_and_delete(&cluster.ready.etcd)).await })??;

    ensure!(cluster.get(cluster.gateway()?, KEY)?.as_deref() == Some("over gRPC"));
    cluster.stop()
}
