//! Watches at the limits of the history: after it has expired, and during large deletions.

use std::time::Duration;

use etcd_client::{DeleteOptions, GetOptions, WatchFilterType, WatchOptions};
use plinth_test_etcd::Plinth;
use plinth_test_processes::{PATIENCE, eventually};
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::cases::{Session, block_on, events, next, revision};

/// Runs steps on a new connection, with the keys below a prefix.
fn with_session<T>(
    plinth: &Plinth,
    prefix: &str,
    steps: impl AsyncFnOnce(Session) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    block_on(async {
        timeout(PATIENCE, steps(Session::connect(&plinth.url(), prefix).await?)).await?
    })
}

/// Runs a command that ends the epoch, and waits for the next.
fn reconfigure(plinth: &Plinth, command: &[&str]) -> Outcome {
    let epoch = plinth.cluster.epoch()?;
    plinth.cli.run(command)?;
    plinth.cluster.ready_above(epoch).map(drop)
}

#[test]
fn a_quiet_watch_resumes_and_a_compacted_one_learns_the_oldest_revision() -> Outcome {
    let plinth = Plinth::dev()?;
    let start = with_session(&plinth, "", async |session| {
        session.put("quiet/a", "1").await?;
        let watched = session.put("busy/a", "1").await?;
        session.put("busy/a", "2").await?;
        Ok(watched + 1)
    })?;
    reconfigure(&plinth, &["config", "set", "history_ms=1"])?;
    eventually("the history expires", || {
        let read = with_session(&plinth, "", async |it| {
            it.list(GetOptions::new().with_revision(start)).await
        });
        anyhow::ensure!(read.is_err_and(|error| error.to_string().contains("compacted")));
        Ok(())
    })?;
    reconfigure(&plinth, &["config", "set", "history_ms=600000"])?;
    // The new shards have no changes in memory, and both watches span two of them.
    reconfigure(&plinth, &["shards", "split", "busy/m", "quiet/m"])?;

    let from = |revision| WatchOptions::new().with_start_revision(revision);
    with_session(&plinth, "quiet/", async |session| {
        session.client.kv_client().delete(session.key("a"), None).await?;
        assert_eq!(
            session.show_events(&events(&mut session.watch(from(start)).await?, 1).await?),
            "-a="
        );
        Ok(())
    })?;
    with_session(&plinth, "busy/", async |session| {
        session.put("a", "3").await?;
        session.put("z", "4").await?;
        let oldest = next(&mut session.watch(from(start)).await?).await?.compact_revision();
        assert_eq!(
            session.show_events(&events(&mut session.watch(from(oldest)).await?, 2).await?),
            "a=3 z=4"
        );

        // Compact's own floor is older, and cannot be served either.
        session.client.kv_client().compact(start + 1, None).await?;
        assert_eq!(next(&mut session.watch(from(start)).await?).await?.compact_revision(), oldest);
        Ok(())
    })
}

/// Go's client resumes a watch that has had no event at the revision of its creation, which may be that of a write.
#[test]
fn a_watch_resumes_if_it_can_get_every_event_that_it_wants() -> Outcome {
    let plinth = Plinth::dev()?;
    plinth.cli.run(&["shards", "split", "puts/m"])?;
    let (updated, deleted) = with_session(&plinth, "", async |session| {
        for key in ["updated/a", "deleted/a", "puts/z"] {
            session.put(key, "1").await?;
        }
        let updated = session.put("updated/a", "2").await?;
        let deleted = session.client.kv_client().delete("deleted/a", None).await?;
        session.put("puts/a", "1").await?;
        session.put("puts/z", "2").await?;
        Ok((updated, revision(deleted.header())))
    })?;
    reconfigure(&plinth, &["config", "set", "history_ms=1"])?;
    // A range without later changes stays readable, so these are the keys of each shard that were written last.
    for prefix in ["puts/a", "puts/z"] {
        eventually("the history expires", || {
            let read = with_session(&plinth, prefix, async |it| {
                it.list(GetOptions::new().with_revision(deleted)).await
            });
            anyhow::ensure!(read.is_err_and(|error| error.to_string().contains("compacted")));
            Ok(())
        })?;
    }
    reconfigure(&plinth, &["config", "set", "history_ms=600000"])?;
    // The new shards have no changes in memory.
    reconfigure(&plinth, &["shards", "split", "e", "q"])?;
    with_session(&plinth, "", async |session| {
        session.client.kv_client().delete("puts/z", None).await?;
        session.put("deleted/b", "3").await?;
        session.put("updated/a", "3").await
    })?;

    let from = |revision| WatchOptions::new().with_start_revision(revision);
    let without = |filter| from(updated).with_filters([filter]);
    for (prefix, options, expected) in [
        ("updated/", from(updated), Some("a=2 a=3")),
        ("deleted/", from(deleted), Some("-a= b=3")),
        ("puts/", without(WatchFilterType::NoPut).with_prev_key(), Some("-z=")),
        ("deleted/", without(WatchFilterType::NoDelete), Some("b=3")),
        ("updated/", from(updated).with_prev_key(), None),
        ("deleted/", without(WatchFilterType::NoPut), None),
        ("puts/", without(WatchFilterType::NoDelete), None),
    ] {
        with_session(&plinth, prefix, async |session| {
            let mut stream = session.watch(options.clone()).await?;
            if let Some(expected) = expected {
                let events = events(&mut stream, expected.split(' ').count()).await?;
                assert_eq!(session.show_events(&events), expected, "{options:?}");
            } else {
                let response = next(&mut stream).await?;
                assert!(response.compact_revision() > 0, "{prefix} {options:?}: {response:?}");
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// The values exceed what one response of a storage has, so the gateway reads some of them separately.
#[test]
fn a_large_prefix_that_is_deleted_beside_a_writer_yields_every_previous_value() -> Outcome {
    const KEYS: usize = 200;
    let (name, value) = (
        |number: usize| format!("{number:03}"),
        |number: usize| format!("{number:04}").repeat(25_000),
    );
    let plinth = Plinth::dev()?;
    with_session(&plinth, "large/", async |session| {
        for number in 0..KEYS {
            session.put(&name(number), &value(number)).await?;
        }
        Ok(())
    })?;
    // After the split, the keys are only on disk.
    reconfigure(&plinth, &["shards", "split", "large/190"])?;

    with_session(&plinth, "large/", async |session| {
        let options = WatchOptions::new()
            .with_prev_key()
            .with_fragment()
            .with_filters([WatchFilterType::NoPut]);
        let mut stream = session.watch(options).await?;
        let before = session.put("writer", "").await?;
        let writer = async {
            while session.put("writer", "").await.is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let mut kv = session.client.kv_client();
        tokio::select! {
            biased;
            () = writer => anyhow::bail!("a put has failed"),
            deleted = kv.delete(session.key(""), Some(DeleteOptions::new().with_prefix())) => assert_eq!(deleted?.deleted(), 201),
        }

        for (number, event) in events(&mut stream, KEYS + 1).await?[..KEYS].iter().enumerate() {
            assert!(
                session.show(event.prev_kv()) == format!("{}={}", name(number), value(number)),
                "event {number}"
            );
        }
        assert_eq!(
            session.list(GetOptions::new().with_revision(before).with_count_only()).await?.1,
            201
        );
        Ok(())
    })
}
