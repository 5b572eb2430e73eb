//! Behaviour in which Plinth differs from etcd, as `docs/etcd/compatibility.md` describes it.

use plinth_test_etcd::{Plinth, etcdctl};
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, refusal};

pub(crate) async fn administration_is_unimplemented(session: Session) -> Outcome {
    let mut client = session.client;
    let (code, message) = refusal(client.member_remove(1).await);
    assert!(code == Code::Unimplemented && message.contains("plinth "), "{code:?}: {message}");
    Ok(())
}

pub(crate) async fn keys_and_leases_have_plinths_limits(session: Session) -> Outcome {
    let mut client = session.client.clone();
    let longest = "k".repeat(10_000 - session.prefix.len());
    session.put(&longest, "1").await?;
    for key in [session.key(&format!("{longest}k")).into_bytes(), b"\xff/system/x".to_vec()] {
        let (code, message) = refusal(client.put(key, "1", None).await);
        assert!(matches!(code, Code::InvalidArgument | Code::PermissionDenied), "{message}");
    }
    let longest = 366 * 86_400;
    session.grant(longest).await?;
    assert_refused(
        client.lease_grant(longest + 1, None).await,
        Code::OutOfRange,
        "too large lease TTL",
    );
    Ok(())
}

pub(crate) fn metrics_have_plinths_names(plinth: &Plinth) -> Outcome {
    let (http, url) = (plinth.cluster.http(), format!("{}/metrics", plinth.url()));
    let response = http.get(&url).send()?;
    assert_eq!(response.status(), 200);
    assert!(response.headers()["content-type"].to_str()?.starts_with("text/plain; version=0.0.4"));

    let text = response.text()?;
    assert!(text.contains(r#"plinth_gateway_connections{api="etcd""#), "{text}");
    assert!(text.contains(r#"etcd_cluster_version{cluster_version="3.7"} 1"#), "{text}");
    assert_eq!(http.post(&url).send()?.status(), 405);
    Ok(())
}

pub(crate) fn both_apis_share_their_keys(plinth: &Plinth) -> Outcome {
    let etcdctl = etcdctl(&plinth.url())?;
    etcdctl.run(&["put", "shared", "from etcdctl"])?;
    assert_eq!(plinth.cli.run(&["get", "shared"])?, "from etcdctl");
    plinth.cli.run(&["put", "shared", "from plinth", "--ttl", "10m"])?;
    let fields = etcdctl.run(&["get", "shared", "--write-out=fields"])?;
    let has = |line| fields.lines().any(|it| it == line);
    assert!(has(r#""Value" : "from plinth""#) && has(r#""Version" : 2"#), "{fields}");
    assert!(!has(r#""Lease" : 0"#), "{fields}");
    Ok(())
}
