//! Lease.

use std::time::Duration;

use etcd_client::{
    Compare, CompareOp, GetOptions, LeaseGrantOptions, LeaseTimeToLiveOptions, PutOptions, Txn,
    WatchOptions,
};
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, events, fields};

pub(crate) async fn keys_belong_to_their_latest_lease(session: Session) -> Outcome {
    let (mut kv, mut leases) = (session.client.kv_client(), session.client.lease_client());
    let (lease, other) = (session.grant(600).await?, session.grant(600).await?);
    for name in ["kept", "moved", "plain", "rewritten"] {
        session.put_leased(name, "1", lease).await?;
    }
    session.put_leased("moved", "2", other).await?;
    session.put("plain", "2").await?;
    kv.put(session.key("rewritten"), "2", Some(PutOptions::new().with_ignore_lease())).await?;
    let has_lease = [Compare::lease(session.key("rewritten"), CompareOp::Equal, lease)];
    assert!(kv.txn(Txn::new().when(has_lease)).await?.succeeded());

    let status =
        leases.time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    let mut keys = status.keys().to_vec();
    keys.sort();
    assert_eq!(keys, ["kept", "rewritten"].map(|name| session.key(name).into_bytes()));
    assert!(status.granted_ttl() == 600 && (500..=600).contains(&status.ttl()), "{status:?}");
    assert!(leases.leases().await?.leases().iter().any(|it| it.id() == lease));

    let mut stream = session.watch(WatchOptions::new().with_prev_key()).await?;
    leases.revoke(lease).await?;
    assert_eq!(session.list(GetOptions::new()).await?.0, "moved=2 plain=2");
    let deletions = events(&mut stream, 1).await?;
    assert_eq!(session.show_events(&deletions), "-kept= -rewritten=");
    assert_eq!(fields(deletions[0].prev_kv()).3, lease);
    Ok(())
}

pub(crate) async fn only_a_lease_that_is_not_renewed_expires(session: Session) -> Outcome {
    let mut leases = session.client.lease_client();
    let mut stream = session.watch(WatchOptions::new()).await?;
    // Without renewals, this lease would be the first to expire.
    let renewed = session.grant(4).await?;
    let (mut keeper, mut renewals) = leases.keep_alive(renewed).await?;
    session.put_leased("renewed", "1", renewed).await?;
    let (began, abandoned) = (Instant::now(), session.grant(5).await?);
    session.put_leased("abandoned", "1", abandoned).await?;
    assert_eq!(fields(events(&mut stream, 2).await?[1].kv()).3, abandoned);

    let expiry = loop {
        keeper.keep_alive().await?;
        assert_eq!(renewals.message().await?.map(|renewal| renewal.ttl()), Some(4));
        if let Ok(expiry) = timeout(Duration::from_millis(300), events(&mut stream, 1)).await {
            break expiry?;
        }
    };
    assert_eq!(session.show_events(&expiry), "-abandoned=");
    assert!(began.elapsed() >= Duration::from_secs(5), "{:?}", began.elapsed());

    // An ended lease is no error for these two calls.
    assert_eq!(leases.time_to_live(abandoned, None).await?.ttl(), -1);
    leases.revoke(renewed).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.map(|it| (it.id(), it.ttl())), Some((renewed, 0)));
    Ok(())
}

pub(crate) async fn chosen_ids_are_unique_until_revoked(session: Session) -> Outcome {
    let mut leases = session.client.lease_client();
    for id in [1, i64::MAX, -5] {
        let chosen = || Some(LeaseGrantOptions::new().with_id(id));
        assert_eq!(leases.grant(600, chosen()).await?.id(), id);
        assert_refused(
            leases.grant(600, chosen()).await,
            Code::FailedPrecondition,
            "lease already exists",
        );
        session.put_leased("a", "1", id).await?;
        assert_eq!(fields(session.get("a").await?.as_ref()).3, id);
        leases.revoke(id).await?;
        assert_refused(leases.revoke(id).await, Code::NotFound, "requested lease not found");
        assert_eq!(leases.grant(600, chosen()).await?.id(), id);
        assert!(session.get("a").await?.is_none());
    }
    assert_refused(leases.grant(i64::MAX, None).await, Code::OutOfRange, "too large lease TTL");
    Ok(())
}
