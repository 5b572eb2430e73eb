//! Lock and Election.

use std::cell::Cell;
use std::pin::pin;

use etcd_client::{LockOptions, ProclaimOptions, ResignOptions, WatchOptions, WatchStream};
use futures::future::try_join_all;
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, events, refusal};

/// Returns the key that holds the lock.
async fn lock(session: &Session, lease: i64) -> anyhow::Result<Vec<u8>> {
    let options = Some(LockOptions::new().with_lease(lease));
    Ok(session.client.lock_client().lock(session.key("lock"), options).await?.key().to_vec())
}

/// Polls a contender until the watch has seen its key. It must not win meanwhile.
async fn enqueue(contender: impl Future, stream: &mut WatchStream) -> Outcome {
    tokio::select! {
        _ = contender => anyhow::bail!("a contender did not wait for the holder"),
        key = events(stream, 1) => key.map(drop),
    }
}

pub(crate) async fn a_lock_is_granted_in_order_of_arrival(session: Session) -> Outcome {
    let leases = try_join_all([600; 3].map(|ttl| session.grant(ttl))).await?;
    let key_of = |index: usize| session.key(&format!("lock/{:x}", leases[index])).into_bytes();
    assert_eq!(lock(&session, leases[0]).await?, key_of(0));
    let mut stream = session.watch(WatchOptions::new()).await?;
    let (mut second, mut third) =
        (pin!(lock(&session, leases[2])), pin!(lock(&session, leases[1])));
    enqueue(&mut second, &mut stream).await?;
    enqueue(&mut third, &mut stream).await?;

    session.client.lock_client().unlock(key_of(0)).await?;
    tokio::select! {
        biased;
        _ = &mut third => panic!("the third contender overtook the second"),
        key = second => assert_eq!(key?, key_of(2)),
    }
    // A holder that dies loses the lock with its lease.
    session.client.lease_client().revoke(leases[2]).await?;
    assert_eq!(third.await?, key_of(1));
    Ok(())
}

pub(crate) async fn a_lock_has_one_holder(session: Session) -> Outcome {
    let is_held = Cell::new(false);
    let contend = async |_| {
        let key = lock(&session, session.grant(600).await?).await?;
        assert!(!is_held.replace(true), "two contenders hold the lock");
        session.put("work", "1").await?;
        is_held.set(false);
        anyhow::Ok(session.client.lock_client().unlock(key).await?)
    };
    try_join_all((0..16).map(contend)).await?;
    assert_eq!(session.get("work").await?.map(|row| row.version()), Some(16));
    Ok(())
}

pub(crate) async fn observers_follow_an_election(session: Session) -> Outcome {
    let (mut election, name) = (session.client.election_client(), session.key("election"));
    let no_leader = (Code::Unknown, "election: no leader".to_owned());
    assert_eq!(refusal(election.leader(&*name).await), no_leader);
    let first = election.campaign(&*name, "first", session.grant(600).await?).await?;
    let first = first.leader().expect("a leader's key").clone();
    let mut observer = election.observe(&*name).await?;
    let mut observed = async || {
        let response = observer.message().await?.expect("a leader");
        anyhow::Ok(response.kv().expect("a row").value_str()?.to_owned())
    };
    assert_eq!(observed().await?, "first");

    let mut stream = session.watch(WatchOptions::new()).await?;
    let (mut rival, lease) = (session.client.election_client(), session.grant(600).await?);
    let mut second = pin!(rival.campaign(&*name, "second", lease));
    enqueue(&mut second, &mut stream).await?;
    let as_first = || Some(ProclaimOptions::new().with_leader(first.clone()));
    election.proclaim("still first", as_first()).await?;
    assert_eq!(observed().await?, "still first");

    election.resign(Some(ResignOptions::new().with_leader(first.clone()))).await?;
    assert_eq!(second.await?.leader().map(|leader| leader.lease()), Some(lease));
    assert_eq!(observed().await?, "second");
    assert_eq!(election.leader(&*name).await?.kv().map(|row| row.value()), Some(&b"second"[..]));
    let not_leader = (Code::Unknown, "election: not leader".to_owned());
    assert_eq!(refusal(election.proclaim("late", as_first()).await), not_leader);
    Ok(())
}
