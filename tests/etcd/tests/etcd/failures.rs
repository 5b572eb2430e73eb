//! Watches, leases and compares while processes die and shards split.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use etcd_client::{Compare, CompareOp, Error, Txn, TxnOp, WatchOptions, WatchStream};
use plinth_test_etcd::Plinth;
use plinth_test_processes::{PATIENCE, has_kind};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, block_on, fields, next, revision};

/// Writes that must be acknowledged before the first fault and after each.
const WRITES_BETWEEN_FAULTS: usize = 5;
/// The writer does not need the whole processor.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

#[test]
fn watches_and_leases_outlast_kills_and_a_split() -> Outcome {
    let plinth = Plinth::start(&["up", "--nodes", "3"])?;
    let url = plinth.url();
    let (acknowledged, mut acknowledgements) = mpsc::unbounded_channel();
    let (working, is_working) = watch::channel(());
    std::thread::scope(|scope| {
        let clients = scope.spawn(move || {
            block_on(async { timeout(3 * PATIENCE, use_it(&url, acknowledged, is_working)).await? })
        });
        let faults = inject_faults(&plinth, || {
            while acknowledgements.try_recv().is_ok() {}
            let mut wait = |_| acknowledgements.blocking_recv().context("the writer has stopped");
            (0..WRITES_BETWEEN_FAULTS).try_for_each(&mut wait)
        });
        drop(working);
        clients.join().expect("no panic").and(faults)
    })
}

fn inject_faults(plinth: &Plinth, mut await_writes: impl FnMut() -> Outcome) -> Outcome {
    let cluster = &plinth.cluster;
    await_writes()?;
    let epoch = cluster.epoch()?;
    cluster.kill(cluster.process(|row| has_kind(row, "commit-proxy"))?.os_pid)?;
    cluster.ready_above(epoch)?;
    await_writes()?;
    // From now on, each transaction writes two shards.
    plinth.cli.run(&["shards", "split", "faults/m"])?;
    await_writes()?;
    cluster.kill(cluster.process(|row| has_kind(row, "storage"))?.os_pid)?;
    await_writes()
}

async fn use_it(
    url: &str,
    acknowledged: mpsc::UnboundedSender<()>,
    is_working: watch::Receiver<()>,
) -> Outcome {
    let session = Session::connect(url, "faults/").await?;
    let lease = session.grant(600).await?;
    let created = session.put_leased("leased", "1", lease).await?;
    let (mut keeper, mut renewals) = session.client.lease_client().keep_alive(lease).await?;
    let mut stream = session.watch(WatchOptions::new().with_prev_key()).await?;

    let writer = async {
        let mut written = BTreeSet::new();
        while is_working.has_changed().is_ok() {
            if let Some(revision) = increment(&session).await? {
                written.insert(revision);
                acknowledged.send(())?;
            }
            sleep(WRITE_PAUSE).await;
        }
        session.put("end", "").await?;
        anyhow::Ok(written)
    };
    let (written, seen) = tokio::try_join!(writer, follow(&session, &mut stream))?;
    assert!(written.is_subset(&seen), "the watch missed {:?}", written.difference(&seen));
    assert_eq!(session.get("a").await?.map(|row| row.version()), Some(seen.len() as i64));

    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.map(|renewal| renewal.ttl()), Some(600));
    assert_eq!(fields(session.get("leased").await?.as_ref()), (created, created, 1, lease));
    // History reaches back across the recoveries and the split.
    let options = WatchOptions::new().with_prev_key().with_start_revision(created + 1);
    assert_eq!(follow(&session, &mut session.watch(options).await?).await?, seen);
    Ok(())
}

/// Raises the counters `a` and `z` together. Returns the revision, or `None` if the outcome is unknown.
async fn increment(session: &Session) -> anyhow::Result<Option<i64>> {
    let mut kv = session.client.kv_client();
    let attempt = async {
        let count =
            kv.get(session.key("a"), None).await?.kvs().first().map_or(0, |it| it.version());
        let puts =
            ["a", "z"].map(|name| TxnOp::put(session.key(name), (count + 1).to_string(), None));
        let is_unchanged = [Compare::version(session.key("z"), CompareOp::Equal, count)];
        kv.txn(Txn::new().when(is_unchanged).and_then(puts)).await
    };
    match attempt.await {
        Ok(response) => {
            ensure!(response.succeeded(), "the only writer's compare failed");
            Ok(Some(revision(response.header())))
        }
        Err(Error::GRpcStatus(status)) if status.code() == Code::Unavailable => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Checks that each increment arrives once, whole and in order. Returns their revisions when the key `end` arrives.
async fn follow(session: &Session, stream: &mut WatchStream) -> anyhow::Result<BTreeSet<i64>> {
    let mut seen = BTreeSet::new();
    loop {
        let response = next(stream).await?;
        ensure!(!response.canceled(), "the watch was cancelled: {response:?}");
        for events in response.events().chunk_by(|a, b| fields(a.kv()).1 == fields(b.kv()).1) {
            let (shown, count) = (session.show_events(events), seen.len() + 1);
            if shown == "end=" {
                return Ok(seen);
            }
            assert_eq!(shown, format!("a={count} z={count}"));
            assert_eq!(events[1].prev_kv().map(|row| row.mod_revision()), seen.last().copied());
            seen.insert(fields(events[0].kv()).1);
        }
    }
}
