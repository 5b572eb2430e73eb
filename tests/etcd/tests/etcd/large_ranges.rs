//! Responses that exceed the gateway's memory for responses.

use std::time::Duration;

use etcd_client::{
    DeleteOptions, GetOptions, KeyValue, KvClient, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse,
};
use plinth_test_etcd::Plinth;
use plinth_test_processes::PATIENCE;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, block_on};

/// Together they exceed the smallest budget, which is 40 MiB.
const OBJECTS: u8 = 46;
const OBJECT_BYTES: usize = 1_000_000;

/// Returns the objects' numbers, after checking that each has its own value.
fn numbers(kvs: &[KeyValue]) -> Vec<u8> {
    let number = |kv: &KeyValue| {
        let number = kv.key_str().unwrap().strip_prefix("large/").unwrap().parse().unwrap();
        assert!(kv.value() == vec![number; OBJECT_BYTES], "the value of {number} is wrong");
        number
    };
    kvs.iter().map(number).collect()
}

/// Reads and deletes all objects, and then writes them again.
async fn check_txns(client: &mut KvClient) -> anyhow::Result<()> {
    let everything = Vec::from_iter(0..OBJECTS);
    let get = |revision| {
        TxnOp::get("large/", Some(GetOptions::new().with_prefix().with_revision(revision)))
    };
    let listed = |response: &TxnOpResponse| match response {
        TxnOpResponse::Get(range) => numbers(range.kvs()),
        _ => Vec::new(),
    };

    let read = client.txn(Txn::new().and_then([get(0)])).await?;
    assert_eq!(listed(&read.op_responses()[0]), everything);

    // A response of more than 2 GiB is refused, but not in a way that denies a commit.
    for (last, code) in
        [(get(0), Code::ResourceExhausted), (TxnOp::put("other", "", None), Code::Unavailable)]
    {
        let result = client.txn(Txn::new().and_then([vec![get(0); 47], vec![last]].concat())).await;
        let error = result.map(drop).unwrap_err();
        assert!(
            matches!(&error, etcd_client::Error::GRpcStatus(it) if it.code() == code),
            "{error}"
        );
    }
    assert_eq!(client.get("other", None).await?.count(), 1);

    let past = get(read.header().unwrap().revision());
    let written =
        client.txn(Txn::new().and_then([TxnOp::delete("large/00", None), get(0), past])).await?;
    assert_eq!(
        Vec::from_iter(written.op_responses().iter().map(listed)),
        [&[][..], &everything[1..], &everything[..]]
    );

    let options = DeleteOptions::new().with_prefix().with_prev_key();
    let deleted = client.delete("large/", Some(options)).await?;
    assert_eq!((deleted.deleted(), &numbers(deleted.prev_kvs())[..]), (45, &everything[1..]));

    for number in everything {
        client.put(format!("large/{number:02}"), vec![number; OBJECT_BYTES], None).await?;
    }
    Ok(())
}

/// Kubernetes stops reading at the last key that it has asked for, and needs the revision by then.
#[test]
fn the_last_key_of_a_stream_comes_with_the_header() -> Outcome {
    let plinth = Plinth::dev()?;
    plinth.cli.run(&["shards", "split", "parts/5", "parts/z"])?;
    block_on(async {
        let session = Session::connect(&plinth.url(), "parts/").await?;
        let mut client = session.client.kv_client().max_decoding_message_size(usize::MAX);
        let mut revisions = Vec::new();
        for number in 0..8 {
            revisions.push(session.put(&number.to_string(), &"v".repeat(600_000)).await?);
        }

        // The list ends at a limit, at a filter or at an empty shard.
        let all = || GetOptions::new().with_prefix();
        for count in 1..=8 {
            let limited = || all().with_limit(count as i64);
            for (options, more) in [
                (limited(), count < 8),
                (limited().with_sort(SortTarget::Key, SortOrder::Descend), count < 8),
                (limited().with_sort(SortTarget::Mod, SortOrder::Descend), count < 8),
                (all().with_max_mod_revision(revisions[count - 1]), false),
            ] {
                let mut stream = client.get_stream("parts/", Some(options.clone())).await?;
                let mut keys = 0;
                while let Some(part) = stream.message().await? {
                    keys += part.kvs().len();
                    let summary = part.header().map(|_| (part.more(), part.count()));
                    assert!(!part.kvs().is_empty(), "{options:?}");
                    assert_eq!(summary, (keys == count).then_some((more, 8)), "{options:?}");
                }
                assert_eq!(keys, count, "{options:?}");
            }
        }
        Ok(())
    })
}

#[test]
fn a_range_may_be_larger_than_the_gateways_memory() -> Outcome {
    let plinth = Plinth::start(&["dev", "--nodes", "1", "--memory", "512MB"])?;
    plinth.cli.run(&["shards", "split", "large/20"])?;
    block_on(async {
        let session = Session::connect(&plinth.url(), "large/").await?;
        let mut client = session.client.kv_client().max_decoding_message_size(usize::MAX);

        // The order of writing differs from that of the keys.
        let written: Vec<u8> = (10..OBJECTS).chain(0..10).collect();
        let mut revisions = Vec::new();
        for number in &written {
            let put = client.put(format!("large/{number:02}"), vec![*number; OBJECT_BYTES], None);
            revisions.push(put.await?.header().unwrap().revision());
        }

        let all = || GetOptions::new().with_prefix();
        for (options, expected, more) in [
            (all().with_limit(OBJECTS.into()), (0..OBJECTS).collect(), false),
            (all().with_limit(5), (0..5).collect(), true),
            (
                all().with_limit(7).with_sort(SortTarget::Key, SortOrder::Descend),
                (39..46).rev().collect(),
                true,
            ),
            (all().with_min_mod_revision(revisions[35]), (0..10).chain([45]).collect(), false),
            (
                all().with_limit(45).with_sort(SortTarget::Mod, SortOrder::Ascend),
                written[..45].to_vec(),
                true,
            ),
            (
                all().with_sort(SortTarget::Value, SortOrder::Descend),
                (0..46).rev().collect(),
                false,
            ),
        ] {
            let page = client.get("large/", Some(options)).await?;
            assert_eq!((numbers(page.kvs()), page.more(), page.count()), (expected, more, 46));
        }

        check_txns(&mut client).await?;

        // A stream suits a client with gRPC's default limit, and does not see later writes.
        let mut stream = session.client.kv_client().get_stream("large/", Some(all())).await?;
        let (mut received, mut summary) = (Vec::new(), None);
        while let Some(part) = stream.message().await? {
            assert_eq!(summary, None, "only the last message has a header");
            summary = part.header().map(|_| (part.more(), part.count()));
            received.extend(numbers(part.kvs()));
            session.put("45", "later").await?;
        }
        assert_eq!((received, summary), ((0..OBJECTS).collect(), Some((false, 46))));

        // A stream whose revision expires tells its client to list again.
        let mut stream = client.get_stream("large/", Some(all())).await?;
        let replaced = session.put("45", "replaced").await?;
        plinth.cli.run(&["config", "set", "history_ms=1"])?;
        let expire = async {
            while client
                .get("large/45", Some(GetOptions::new().with_revision(replaced)))
                .await
                .is_ok()
            {
                session.put("45", "latest").await?;
                sleep(Duration::from_millis(100)).await;
            }
            anyhow::Ok(())
        };
        timeout(PATIENCE, expire).await??;
        let end = loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                end => break end.map(drop),
            }
        };
        assert_refused(end, Code::OutOfRange, "mvcc: required revision has been compacted");

        // Without a history, a delete could not return these values, so it must leave them.
        let options = DeleteOptions::new().with_prefix().with_prev_key();
        let refused = client.delete("large/", Some(options)).await.map(drop).unwrap_err();
        assert!(refused.to_string().contains("too large to return"), "{refused}");
        assert_eq!(client.get("large/", Some(all().with_count_only())).await?.count(), 46);
        Ok(())
    })
}
