//! The Rust client's reads of whole rows.

use std::time::Duration;

use plinth_client::{
    AtomicOp, ClientError, Database, Freshness, Isolation, Key, KeyRange, LeaseId, Row, RowOptions,
    Transaction, Ttl, Value, Version,
};
use plinth_system_config::ShardMap;
use plinth_test_simulation::Shape;
use plinth_types::{LARGE_VALUE_LIMIT, Tag};

use crate::harness::simulate_on;

const WITHIN: Duration = Duration::from_secs(30);
const LEASE: LeaseId = LeaseId(7);

/// Runs a test on two shards that meet at `m`.
fn run(test: impl AsyncFnOnce(&Database) -> anyhow::Result<()> + 'static) {
    let mut shape = Shape::default();
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    let result = simulate_on(&shape, 1, None, async move |bed| {
        bed.service.until(200, "PUT /v1/shards/pause").await;
        test(&bed.database()).await
    });
    result.expect("the test's own checks");
}

async fn commit(
    database: &Database,
    write: impl FnOnce(&Transaction) -> Result<(), ClientError>,
) -> Result<Version, ClientError> {
    let transaction = database.begin(WITHIN);
    write(&transaction)?;
    transaction.commit().await?;
    Ok(transaction.versionstamp().expect("a write").version)
}

/// Sets keys with [`LEASE`].
async fn lease(database: &Database, keys: &[&str]) -> Result<Version, ClientError> {
    commit(database, |it| {
        it.grant_lease(LEASE, Ttl::new(3_600).expect("an hour"))?;
        keys.iter().try_for_each(|key| it.set_with_lease(&(*key).into(), &"1".into(), LEASE))
    })
    .await
}

async fn row(database: &Database, key: &str) -> Result<Row, ClientError> {
    Ok(database.get_row(&key.into(), Freshness::Strict, u32::MAX, WITHIN).await?.row.expect(key))
}

/// Returns the leases that a key's header and its lease row name.
async fn leases(database: &Database, key: &str) -> Result<[Option<LeaseId>; 2], ClientError> {
    let (key, version) = (Key::from(key), database.read_version(WITHIN).await?);
    let rows = database.rows_at(&[key.clone(), key.lease_row()], version, u32::MAX, WITHIN).await?;
    let stored = rows[1].as_ref().and_then(|row| LeaseId::from_value(&row.value));
    Ok([rows[0].as_ref().and_then(|row| row.lease), stored])
}

/// Checks the reads of ranges on a cluster without keys below `r`.
async fn check_ranges(database: &Database) -> anyhow::Result<()> {
    let keys = ["k1", "k2", "p1", "p2"].map(Key::from);
    let range = KeyRange::new("k".into(), "q".into());
    let written =
        commit(database, |it| keys.iter().try_for_each(|key| it.set(key, &"value".into()))).await?;
    let cleared = commit(database, |it| it.clear(&keys[0])).await?;
    assert_eq!(database.count_at(&range, cleared, WITHIN).await?, 3);
    assert_eq!(database.count_as_of(&range, written, WITHIN).await?, 4);

    let options = RowOptions { limit: 3, reverse: true, value_limit: 0, ..RowOptions::default() };
    let recent = database.range_rows_at(&range, written, options, WITHIN).await?;
    let header = Row::new("value".into(), Some(written)).limited(0);
    assert!(recent.rows.iter().map(|it| &it.key).eq(keys[1..].iter().rev()), "{recent:?}");
    assert!(recent.rows.iter().all(|it| it.row == header), "{recent:?}");
    assert!(recent.rest.as_ref().is_some_and(|rest| rest.contains(b"k1") && !rest.contains(b"k2")));
    assert_eq!(database.rows_as_of(&range, written, options, WITHIN).await?.rows, recent.rows);

    // An atomic operation applies to the stored value even if the read leaves values out.
    let transaction = database.begin(WITHIN);
    transaction.atomic(&keys[3], AtomicOp::AppendIfFits, &"s".into())?;
    let own = Row::new("values".into(), None).limited(0);
    let page = transaction.get_row_range(&range, options).await?;
    assert_eq!([&page.rows[0].row, &page.rows[1].row], [&own, &header]);
    assert_eq!(
        transaction.get_rows(&keys[2..], Isolation::Snapshot, 0).await?,
        [Some(header), Some(own)]
    );
    commit(database, |it| it.clear_range(&range)).await?;
    assert!(matches!(transaction.commit().await, Err(ClientError::Conflict)));
    Ok(())
}

#[test]
fn headers_follow_writes_and_agree_with_the_lease_rows() {
    run(async |database| {
        check_ranges(database).await?;
        let created = lease(database, &["added", "overwritten", "recreated"]).await?;
        let changed = commit(database, |it| {
            it.atomic(&"added".into(), AtomicOp::Add, &"1".into())?;
            it.atomic(&"added".into(), AtomicOp::Add, &"1".into())?;
            it.set(&"overwritten".into(), &"2".into())?;
            it.atomic(&"recreated".into(), AtomicOp::CompareAndClear, &"1".into())?;
            it.atomic(&"recreated".into(), AtomicOp::Add, &"1".into())
        })
        .await?;
        for (key, first, count, lease) in [
            ("added", created, 2, Some(LEASE)),
            ("overwritten", created, 2, None),
            ("recreated", changed, 1, None),
        ] {
            let row = row(database, key).await?;
            assert_eq!(
                (row.created, row.changed, row.count),
                (Some(first), Some(changed), count),
                "{key}"
            );
            assert_eq!(leases(database, key).await?, [lease; 2], "{key}");
        }

        let (added, watched) = (row(database, "added").await?, [KeyRange::single(&"added".into())]);
        assert!(database.revoke_lease(LEASE, WITHIN).await?);
        let events = database.row_changes(&watched, changed, WITHIN, WITHIN).await?.changes;
        assert_eq!((events.len(), &events[0].row, &events[0].previous), (1, &None, &Some(added)));
        assert_eq!(database.count_at(&KeyRange::user_keys(), events[0].version, WITHIN).await?, 2);
        Ok(())
    });
}

#[test]
fn large_values_are_read_in_several_responses() {
    run(async |database| {
        let large = Value::from(vec![b'v'; LARGE_VALUE_LIMIT]);

        // Four such values do not fit into one response.
        let keys = ["b1", "b2", "b3", "b4"].map(Key::from);
        let version =
            commit(database, |it| keys.iter().try_for_each(|key| it.set(key, &large))).await?;
        let values = database.get_many_raw(&keys, version, WITHIN).await?;
        assert!(values.iter().eq([Some(large.clone())].iter().cycle().take(4)));
        let options = RowOptions { limit_bytes: LARGE_VALUE_LIMIT, ..RowOptions::default() };
        let page = database
            .range_rows_at(&KeyRange::of_prefix(&"b".into()), version, options, WITHIN)
            .await?;
        assert!(page.rows.len() == 1 && page.rest.is_some());
        Ok(())
    });
}
