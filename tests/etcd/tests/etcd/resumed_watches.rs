//! After an import, a watch of etcd continues if it has missed nothing, and otherwise ends as compacted.

use etcd_client::{Txn, TxnOp, WatchOptions};
use plinth_test_etcd::{Etcd, Plinth, etcdctl};
use plinth_test_processes::PATIENCE;
use tokio::time::timeout;

use crate::Outcome;
use crate::cases::{Session, block_on, events, next};

/// More keys than a summary tells apart.
const NEIGHBOURS: usize = 3_000;

/// The revisions at which clients of etcd have stopped.
struct Revisions {
    /// etcd has compacted the changes after this one.
    compacted: i64,
    /// Some keys were written or deleted after this one.
    early: i64,
    imported: i64,
}

#[test]
fn quiet_watches_continue_after_the_import_of_a_running_etcd() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    let revisions = block_on(fill(&etcd.url))?;
    plinth.cli.run(&["import", "--from-etcd", &etcd.url])?;
    block_on(async { timeout(PATIENCE, resume_all(&plinth.url(), &revisions)).await? })
}

#[test]
fn quiet_watches_continue_after_the_import_of_a_snapshot() -> Outcome {
    let (plinth, etcd, directory) = (Plinth::dev()?, Etcd::start(&[])?, tempfile::tempdir()?);
    let revisions = block_on(fill(&etcd.url))?;
    let file = directory.path().join("snapshot.db").display().to_string();
    etcdctl(&etcd.url)?.run(&["snapshot", "save", &file])?;
    plinth.cli.run(&["import", &file])?;
    block_on(async { timeout(PATIENCE, resume_all(&plinth.url(), &revisions)).await? })
}

async fn fill(url: &str) -> anyhow::Result<Revisions> {
    let mut etcd = Session::connect(url, "").await?;
    for key in ["quiet/1", "lock", "written/1", "deleted/1", "busy/1500/quiet"] {
        etcd.put(key, "old").await?;
    }
    let compacted = etcd.put("forgotten/1", "old").await?;
    etcd.client.delete("forgotten/1", None).await?;
    let early = etcd.put("other", "").await?;
    etcd.client.compact(early, None).await?;

    etcd.put("written/1", "new").await?;
    etcd.client.delete("deleted/1", None).await?;
    etcd.put("passing/1", "").await?;
    etcd.client.delete("passing/1", None).await?;
    for first in (0..NEIGHBOURS).step_by(100) {
        let puts: Vec<_> =
            (first..first + 100).map(|n| TxnOp::put(format!("busy/{n:04}"), "", None)).collect();
        etcd.client.txn(Txn::new().and_then(puts)).await?;
    }
    Ok(Revisions { compacted, early, imported: etcd.put("other", "").await? })
}

async fn resume_all(url: &str, revisions: &Revisions) -> Outcome {
    let Revisions { compacted, early, imported } = *revisions;
    let plinth = Session::connect(url, "").await?;

    // A name that ends in a slash stands for a prefix.
    for (name, after, continues) in [
        ("written/", early, false),
        ("written/1", early, false),
        ("deleted/", early, false),
        ("deleted/1", early, false),
        ("passing/", early, false),
        ("passing/1", early, false),
        ("forgotten/", compacted, false),
        ("forgotten/1", compacted, false),
        ("busy/", early, false),
        ("busy/1500", early, false),
        // This client has seen a revision that the cluster lacks.
        ("lock", imported + 1, false),
        ("lock", compacted, true),
        ("quiet/", early, true),
        ("absent", early, true),
        ("busy/1500/", early, true),
        ("written/", imported, true),
        ("deleted/", imported, true),
    ] {
        let (mut options, mut key) = (WatchOptions::new(), name.to_owned());
        if name.ends_with('/') {
            options = options.with_prefix();
            key.push('2');
        }
        let options = Some(options.with_start_revision(after + 1));

        // A change since the import is delivered too.
        if continues {
            plinth.put(&key, "first").await?;
        }
        let mut stream = plinth.client.watch_client().watch(name, options).await?;
        assert!(next(&mut stream).await?.created());
        if continues {
            plinth.put(&key, "second").await?;
            let delivered = plinth.show_events(&events(&mut stream, 2).await?);
            assert_eq!(delivered, format!("{key}=first {key}=second"));
        } else {
            let end = next(&mut stream).await?;
            assert!(end.canceled() && end.compact_revision() > imported, "{name}: {end:?}");
        }
    }
    Ok(())
}
