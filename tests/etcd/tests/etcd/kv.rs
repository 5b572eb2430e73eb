//! Range, Put, DeleteRange, Txn and Compact.

use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp,
    TxnOpResponse, WatchOptions,
};
use futures::future::try_join_all;
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, events, fields, next, revision};

pub(crate) const COMPACTED: &str = "mvcc: required revision has been compacted";
const FUTURE: &str = "mvcc: required revision is a future revision";

pub(crate) async fn rows_count_their_changes(session: Session) -> Outcome {
    let (mut kv, key) = (session.client.kv_client(), session.key("a"));
    let created = session.put("a", "1").await?;
    assert_eq!(fields(session.get("a").await?.as_ref()), (created, created, 1, 0));

    let put = kv.put(&*key, "2", Some(PutOptions::new().with_prev_key())).await?;
    let changed = revision(put.header());
    assert!(changed > created);
    assert_eq!(session.show(put.prev_key()), "a=1");
    assert_eq!(fields(session.get("a").await?.as_ref()), (created, changed, 2, 0));

    let touch = kv.put(&*key, "", Some(PutOptions::new().with_ignore_value())).await?;
    let deletion = kv.delete(&*key, Some(DeleteOptions::new().with_prev_key())).await?;
    assert_eq!((deletion.deleted(), &*session.show(deletion.prev_kvs())), (1, "a=2"));
    assert_eq!(fields(deletion.prev_kvs().first()), (created, revision(touch.header()), 3, 0));
    assert_eq!(kv.delete(&*key, None).await?.deleted(), 0);

    let recreated = session.put("a", "").await?;
    assert_eq!(fields(session.get("a").await?.as_ref()), (recreated, recreated, 1, 0));
    Ok(())
}

pub(crate) async fn ranges_are_counted_filtered_and_sorted(session: Session) -> Outcome {
    let mut written = Vec::new();
    for (name, value) in [("d", "1"), ("b", "4"), ("a", "3"), ("c", "2"), ("d", "0")] {
        written.push(session.put(name, value).await?);
    }
    let all = GetOptions::new;
    let sorted = |target, order| all().with_sort(target, order);
    for (options, rows, more) in [
        (all(), "a=3 b=4 c=2 d=0", false),
        (all().with_limit(3), "a=3 b=4 c=2", true),
        (all().with_limit(4).with_keys_only(), "a= b= c= d=", false),
        (all().with_count_only(), "", false),
        (sorted(SortTarget::Key, SortOrder::Descend).with_limit(3), "d=0 c=2 b=4", true),
        (sorted(SortTarget::Create, SortOrder::Ascend).with_limit(1), "d=0", true),
        (sorted(SortTarget::Mod, SortOrder::Descend), "d=0 c=2 a=3 b=4", false),
        (sorted(SortTarget::Value, SortOrder::Descend).with_limit(2), "b=4 a=3", true),
        (all().with_min_mod_revision(written[3]).with_limit(1), "c=2", true),
        (all().with_max_create_revision(written[1]), "b=4 d=0", false),
    ] {
        let request = format!("{options:?}");
        // The count ignores limits and filters.
        assert_eq!(session.list(options).await?, (rows.to_owned(), 4, more), "{request}");
    }
    Ok(())
}

/// Pages as Kubernetes does.
pub(crate) async fn pages_of_an_old_revision_ignore_later_writes(session: Session) -> Outcome {
    let mut kv = session.client.kv_client();
    let puts: Vec<_> =
        (0..7).map(|n| TxnOp::put(session.key(&n.to_string()), "old", None)).collect();
    let snapshot = revision(kv.txn(Txn::new().and_then(puts)).await?.header());
    let (mut from, mut pages) = (session.key("").into_bytes(), Vec::new());
    loop {
        kv.delete(session.key("6"), None).await?;
        session.put("5", "new").await?;
        let latest = session.put("55", "new").await?;
        let options = GetOptions::new().with_range(session.key("~")).with_revision(snapshot);
        let page = kv.get(from, Some(options.with_limit(3))).await?;
        assert!(revision(page.header()) >= latest, "the header has the current revision");
        pages.push(format!("{} of {}", session.show(page.kvs()), page.count()));
        let Some(last) = page.kvs().last().filter(|_| page.more()) else { break };
        from = [last.key(), b"\0"].concat();
    }
    assert_eq!(pages, ["0=old 1=old 2=old of 7", "3=old 4=old 5=old of 4", "6=old of 1"]);
    Ok(())
}

pub(crate) async fn transactions_see_their_own_writes(session: Session) -> Outcome {
    let mut kv = session.client.kv_client();
    let [a, b, c] = ["a", "b", "c"].map(|name| session.key(name));
    let created = session.put("a", "1").await?;
    session.put("c", "3").await?;
    let list = || TxnOp::get(session.key(""), Some(GetOptions::new().with_prefix()));
    // A nested compare sees the state before the whole transaction.
    let nested = Txn::new()
        .when([Compare::version(&*b, CompareOp::Equal, 0)])
        .and_then([TxnOp::delete(&*c, None)]);
    let txn = Txn::new()
        .when([
            Compare::mod_revision(&*a, CompareOp::Equal, created),
            Compare::value(session.key(""), CompareOp::Greater, "0").with_prefix(),
        ])
        .and_then([
            list(),
            TxnOp::put(&*a, "2", None),
            TxnOp::put(&*b, "2", None),
            TxnOp::txn(nested),
            list(),
        ])
        .or_else([TxnOp::get(&*a, None)]);

    let response = kv.txn(txn.clone()).await?;
    let written = revision(response.header());
    let [
        TxnOpResponse::Get(before),
        TxnOpResponse::Put(put),
        _,
        TxnOpResponse::Txn(nested),
        TxnOpResponse::Get(after),
    ] = &response.op_responses()[..]
    else {
        panic!("{response:?}")
    };
    assert!(response.succeeded() && nested.succeeded());
    assert_eq!([session.show(before.kvs()), session.show(after.kvs())], ["a=1 c=3", "a=2 b=2"]);
    assert_eq!(revision(put.header()), written);
    assert_eq!(fields(after.kvs().first()), (created, written, 2, 0));
    assert_eq!(fields(session.get("b").await?.as_ref()), (written, written, 1, 0));

    let repeated = kv.txn(txn).await?;
    let [TxnOpResponse::Get(current)] = &repeated.op_responses()[..] else {
        panic!("{repeated:?}")
    };
    assert_eq!((repeated.succeeded(), &*session.show(current.kvs())), (false, "a=2"));
    Ok(())
}

pub(crate) async fn concurrent_increments_are_not_lost(session: Session) -> Outcome {
    session.put("n", "0").await?;
    let increment = async |_| {
        loop {
            let row = session.get("n").await?.expect("the counter");
            let next = row.value_str()?.parse::<u32>()? + 1;
            let txn = Txn::new()
                .when([Compare::mod_revision(row.key(), CompareOp::Equal, row.mod_revision())])
                .and_then([TxnOp::put(row.key(), next.to_string(), None)]);
            if session.client.kv_client().txn(txn).await?.succeeded() {
                return anyhow::Ok(next);
            }
        }
    };
    let mut results = try_join_all((0..12).map(increment)).await?;
    results.sort_unstable();
    assert_eq!(results, Vec::from_iter(1..=12));
    assert_eq!(session.get("n").await?.map(|row| row.version()), Some(13));
    Ok(())
}

/// The range is larger than a page of Plinth's own API, and a client does not expect it to end early.
pub(crate) async fn large_values_are_returned_whole(session: Session) -> Outcome {
    let value = "0123456789".repeat(140_000);
    for name in 0..7 {
        session.put(&name.to_string(), &value).await?;
    }
    let mut kv = session.client.kv_client().max_decoding_message_size(usize::MAX);
    let all = kv.get(session.key(""), Some(GetOptions::new().with_prefix())).await?;
    assert_eq!((all.kvs().len(), all.more()), (7, false));
    assert!(all.kvs().iter().all(|row| row.value() == value.as_bytes()));
    let deletion = kv.delete(session.key(""), Some(DeleteOptions::new().with_prefix())).await?;
    assert_eq!(deletion.deleted(), 7);
    Ok(())
}

pub(crate) async fn invalid_requests_get_etcds_errors(session: Session) -> Outcome {
    let (mut kv, key, invalid) =
        (session.client.kv_client(), session.key("a"), Code::InvalidArgument);
    assert_refused(kv.put("", "1", None).await, invalid, "key is not provided");
    let keep_value = || Some(PutOptions::new().with_ignore_value());
    assert_refused(kv.put(&*key, "", keep_value()).await, invalid, "key not found");
    assert_refused(kv.put(&*key, "1", keep_value()).await, invalid, "value is provided");
    let unknown_lease = Some(PutOptions::new().with_lease(404));
    assert_refused(
        kv.put(&*key, "1", unknown_lease).await,
        Code::NotFound,
        "requested lease not found",
    );
    assert_refused(kv.put(&*key, vec![0; 1_600_000], None).await, invalid, "request is too large");
    let future = Some(GetOptions::new().with_revision(i64::MAX));
    assert_refused(kv.get(&*key, future).await, Code::OutOfRange, FUTURE);

    let twice = Txn::new().and_then([TxnOp::put(&*key, "1", None), TxnOp::delete(&*key, None)]);
    assert_refused(kv.txn(twice).await, invalid, "duplicate key given in txn request");
    let long = Txn::new().and_then(vec![TxnOp::get(&*key, None); 129]);
    assert_refused(kv.txn(long).await, invalid, "too many operations in txn request");
    assert!(session.get("a").await?.is_none());
    Ok(())
}

pub(crate) async fn compaction_ends_reads_and_watches_of_older_revisions(
    session: Session,
) -> Outcome {
    let mut kv = session.client.kv_client();
    let (old, floor) = (session.put("a", "1").await?, session.put("a", "2").await?);
    session.put("a", "3").await?;
    kv.compact(floor, None).await?;

    let at = |revision| GetOptions::new().with_revision(revision);
    assert_refused(kv.get(session.key("a"), Some(at(old))).await, Code::OutOfRange, COMPACTED);
    assert_eq!(session.list(at(floor)).await?.0, "a=2");
    assert_refused(kv.compact(floor, None).await, Code::OutOfRange, COMPACTED);
    assert_refused(kv.compact(i64::MAX, None).await, Code::OutOfRange, FUTURE);

    let from = |revision| WatchOptions::new().with_start_revision(revision);
    let end = next(&mut session.watch(from(old)).await?).await?;
    assert_eq!((end.canceled(), end.compact_revision()), (true, floor));
    let later = events(&mut session.watch(from(floor + 1)).await?, 1).await?;
    assert_eq!(session.show_events(&later), "a=3");
    Ok(())
}
