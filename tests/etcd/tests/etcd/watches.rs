//! Watch.

use std::time::Duration;

use etcd_client::{DeleteOptions, GetOptions, Txn, TxnOp, WatchFilterType, WatchOptions};
use tokio::time::timeout;

use crate::Outcome;
use crate::cases::{Session, events, fields, next, revision};

/// How often Kubernetes requests progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn events_carry_rows_and_previous_rows(session: Session) -> Outcome {
    let mut kv = session.client.kv_client();
    let mut stream = session.watch(WatchOptions::new().with_prev_key()).await?;
    let created = session.put("a", "1").await?;
    let first = events(&mut stream, 1).await?;
    assert_eq!(fields(first[0].kv()), (created, created, 1, 0));
    assert!(first[0].prev_kv().is_none());

    // A revision arrives in one response, also if it spans shards.
    let puts = ["a", "c"].map(|name| TxnOp::put(session.key(name), "2", None));
    let changed = revision(kv.txn(Txn::new().and_then(puts)).await?.header());
    let both = events(&mut stream, 1).await?;
    assert_eq!(session.show_events(&both), "a=2 c=2");
    assert_eq!(fields(both[0].kv()), (created, changed, 2, 0));
    assert_eq!(fields(both[0].prev_kv()), (created, created, 1, 0));

    let deletion = kv.delete(session.key(""), Some(DeleteOptions::new().with_prefix())).await?;
    let both = events(&mut stream, 1).await?;
    assert_eq!(session.show_events(&both), "-a= -c=");
    assert_eq!(fields(both[1].kv()), (0, revision(deletion.header()), 0, 0));
    assert_eq!(session.show(both.iter().filter_map(|event| event.prev_kv())), "a=2 c=2");
    Ok(())
}

pub(crate) async fn history_is_replayed_and_a_future_revision_is_awaited(
    session: Session,
) -> Outcome {
    let from = |revision| WatchOptions::new().with_start_revision(revision);
    session.put("a", "1").await?;
    let (second, third) = (session.put("a", "2").await?, session.put("b", "3").await?);
    let mut replay = session.watch(from(second)).await?;
    let mut resumed = session.watch(from(third + 1)).await?;
    let mut future = session.watch(from(third + (1 << 50))).await?;
    session.put("a", "4").await?;
    assert_eq!(session.show_events(&events(&mut replay, 3).await?), "a=2 b=3 a=4");
    assert_eq!(session.show_events(&events(&mut resumed, 1).await?), "a=4");
    future.cancel(0).await?;
    let end = next(&mut future).await?;
    assert_eq!((end.canceled(), end.compact_revision(), end.events().len()), (true, 0, 0));
    Ok(())
}

pub(crate) async fn one_stream_carries_filtered_watches_that_are_cancelled_separately(
    session: Session,
) -> Outcome {
    let without = |filter, id| WatchOptions::new().with_filters([filter]).with_watch_id(id);
    let mut stream = session.watch(without(WatchFilterType::NoDelete, 7)).await?;
    stream.watch(session.key("a"), Some(without(WatchFilterType::NoPut, 8))).await?;
    let created = next(&mut stream).await?;
    assert_eq!((created.created(), created.watch_id()), (true, 8));
    stream.watch(session.key("b"), Some(WatchOptions::new().with_watch_id(8))).await?;
    let duplicate = next(&mut stream).await?;
    assert_eq!((duplicate.created(), duplicate.canceled(), duplicate.watch_id()), (true, true, -1));

    session.put("a", "1").await?;
    let put = next(&mut stream).await?;
    assert_eq!((put.watch_id(), &*session.show_events(put.events())), (7, "a=1"));
    stream.cancel(7).await?;
    let end = next(&mut stream).await?;
    assert_eq!((end.canceled(), end.watch_id()), (true, 7));

    session.put("a", "2").await?;
    session.client.kv_client().delete(session.key("a"), None).await?;
    let deletion = next(&mut stream).await?;
    assert_eq!((deletion.watch_id(), &*session.show_events(deletion.events())), (8, "-a="));
    Ok(())
}

/// Kubernetes serves a consistent list from its cache this way.
pub(crate) async fn progress_reaches_the_latest_revision_on_an_idle_server(
    session: Session,
) -> Outcome {
    let mut kv = session.client.kv_client();
    let mut stream = session.watch(WatchOptions::new()).await?;
    // Rounds without any write, with one that the watch does not see, and with one that it does.
    for key in [None, Some("elsewhere".to_owned()), Some(session.key("a")), None] {
        if let Some(key) = &key {
            kv.put(&**key, "1", None).await?;
        }
        let wanted = revision(kv.get(session.key("a"), None).await?.header());
        let mut seen = Vec::new();
        loop {
            stream.request_progress().await?;
            // etcd ignores the request while the watch is catching up.
            let Ok(response) = timeout(PROGRESS_INTERVAL, next(&mut stream)).await else {
                continue;
            };
            let response = response?;
            seen.extend_from_slice(response.events());
            if response.watch_id() == -1 && revision(response.header()) >= wanted {
                break;
            }
        }
        let expected = if key == Some(session.key("a")) { "a=1" } else { "" };
        assert_eq!(session.show_events(&seen), expected, "progress follows all earlier events");
    }
    Ok(())
}

/// Kubernetes labels a list, and the bookmark that ends a watch's initial events, with a header's revision. It expects
/// that to be the revision of the last write, to whichever key.
pub(crate) async fn lists_and_progress_have_the_revision_of_the_last_write(
    session: Session,
) -> Outcome {
    let mut kv = session.client.kv_client();
    let mut stream = session.watch(WatchOptions::new()).await?;
    session.put("a", "1").await?;
    let second = session.put("b", "2").await?;
    assert_eq!(session.show_events(&events(&mut stream, 2).await?), "a=1 b=2");
    let last = revision(kv.put("elsewhere", "1", None).await?.header());

    // Neither of these changes a key.
    session.grant(600).await?;
    kv.delete(session.key("missing"), None).await?;

    for at in [0, second, last] {
        let options = GetOptions::new().with_prefix().with_limit(1).with_revision(at);
        let page = kv.get(session.key(""), Some(options)).await?;
        assert_eq!((revision(page.header()), page.count()), (last, 2), "at {at}");
    }

    // etcd ignores the request while the watch is catching up.
    let progress = loop {
        stream.request_progress().await?;
        if let Ok(response) = timeout(PROGRESS_INTERVAL, next(&mut stream)).await {
            break response?;
        }
    };
    assert_eq!(revision(progress.header()), last);

    // The compactor watches its key from a header's revision, and a cache from the one after it.
    for start in [last, last + 1] {
        let mut stream = session.watch(WatchOptions::new().with_start_revision(start)).await?;
        if start == last {
            session.put("c", "3").await?;
        }
        assert_eq!(session.show_events(&events(&mut stream, 1).await?), "c=3", "from {start}");
    }
    Ok(())
}
