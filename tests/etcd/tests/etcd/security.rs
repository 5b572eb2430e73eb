//! Users and their grants, by password and by certificate.

use anyhow::ensure;
use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, GetOptions, LeaseGrantOptions,
    LockOptions, Txn, TxnOp, WatchOptions,
};
use plinth_test_etcd::{Certificates, Defect, Plinth, etcdctl};
use plinth_test_processes::eventually;
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, block_on, events, next, refusal};

const DENIED: &str = "permission denied";
const NO_USER: &str = "user name is empty";
const WRONG_PASSWORD: &str = "authentication failed, invalid user ID or password";

/// Adds a user who may do everything below `NAME/`. Returns the token.
fn add_user(plinth: &Plinth, name: &str) -> anyhow::Result<String> {
    let [read, write, watch] = ["read", "write", "watch"].map(|it| format!("--{it}={name}/"));
    plinth.cli.run(&["users", "add", name, &read, &write, &watch])
}

async fn connect(url: &str, name: &str, password: &str) -> Result<Session, etcd_client::Error> {
    let options = ConnectOptions::new().with_user(name, password);
    let client = Client::connect([url], Some(options)).await?;
    Ok(Session { client, url: url.to_owned(), prefix: format!("{name}/") })
}

#[test]
fn users_are_confined_to_their_grants() -> Outcome {
    let plinth = Plinth::dev()?;
    let (ann, bob) = (add_user(&plinth, "ann")?, add_user(&plinth, "bob")?);
    let url = plinth.url();
    // The gateway learns of a user shortly after the change is acknowledged.
    let as_bob = etcdctl(&url)?.with(&["--user", "bob", "--password", &bob]);
    eventually("bob is known", || as_bob.run(&["put", "bob/secret", "1"]))?;
    block_on(async {
        let mut anonymous = Session::connect(&url, "").await?;
        assert_refused(anonymous.client.get("ann/a", None).await, Code::InvalidArgument, NO_USER);
        for password in ["wrong", &bob] {
            let login = connect(&url, "ann", password).await.map(drop);
            assert_refused(login, Code::InvalidArgument, WRONG_PASSWORD);
        }
        let (ann, bob) = (connect(&url, "ann", &ann).await?, connect(&url, "bob", &bob).await?);
        keys_of_others_are_refused(ann.clone()).await?;
        leases_of_others_are_invisible(&ann, &bob).await?;

        let mut stream = ann.watch(WatchOptions::new()).await?;
        ann.put("a", "1").await?;
        assert_eq!(ann.show_events(&events(&mut stream, 1).await?), "a=1");
        tokio::task::spawn_blocking({
            let cli = plinth.cli.clone();
            move || cli.run(&["users", "remove", "ann"])
        })
        .await??;
        let end = stream.message().await;
        assert!(
            end.as_ref().map_or(true, |it| it.as_ref().is_some_and(|it| it.canceled())),
            "{end:?}"
        );
        assert_refused(
            ann.client.kv_client().get("ann/a", None).await,
            Code::Unauthenticated,
            "invalid auth token",
        );
        Ok(())
    })
}

async fn keys_of_others_are_refused(ann: Session) -> Outcome {
    let (lease, written) = (ann.grant(600).await?, ann.put("a", "0").await?);
    let mut client = ann.client;
    let is_guessed = [Compare::value("bob/secret", CompareOp::Equal, "1")];
    // A branch that is not taken needs its grants too.
    let hidden =
        Txn::new().or_else([TxnOp::txn(Txn::new().and_then([TxnOp::delete("bob/secret", None)]))]);
    for refusal in [
        refusal(client.get("bob/secret", None).await),
        refusal(
            client.get("ann/", Some(GetOptions::new().with_from_key().with_count_only())).await,
        ),
        refusal(client.put("bob/secret", "2", None).await),
        refusal(client.delete("", Some(DeleteOptions::new().with_all_keys())).await),
        refusal(client.txn(Txn::new().when(is_guessed)).await),
        refusal(client.txn(hidden).await),
        refusal(client.compact(written, None).await),
        refusal(client.snapshot().await.map(drop)),
    ] {
        assert_eq!(refusal, (Code::PermissionDenied, format!("etcdserver: {DENIED}")));
    }
    let lock = client.lock("bob/lock", Some(LockOptions::new().with_lease(lease))).await;
    assert!(refusal(lock).1.contains(DENIED));
    assert!(refusal(client.leader("bob/election").await).1.contains(DENIED));
    let watch = next(&mut client.watch("bob/secret", None).await?).await?;
    assert!(watch.canceled() && watch.cancel_reason().contains(DENIED), "{watch:?}");
    Ok(())
}

async fn leases_of_others_are_invisible(ann: &Session, bob: &Session) -> Outcome {
    let lease = bob.grant(600).await?;
    bob.put_leased("leased", "1", lease).await?;
    let mut leases = ann.client.lease_client();
    assert_refused(leases.revoke(lease).await, Code::NotFound, "requested lease not found");
    assert_eq!(leases.time_to_live(lease, None).await?.ttl(), -1);
    assert!(leases.leases().await?.leases().iter().all(|it| it.id() != lease));
    // With the same id, both users would write the same key to take a lock.
    let same_id = Some(LeaseGrantOptions::new().with_id(lease));
    assert_refused(
        leases.grant(600, same_id).await,
        Code::FailedPrecondition,
        "lease already exists",
    );
    assert_eq!(bob.list(GetOptions::new()).await?.0, "leased=1 secret=1");
    Ok(())
}

#[test]
fn a_client_certificate_names_a_user() -> Outcome {
    let (trusted, untrusted) = (Certificates::new()?, Certificates::new()?);
    let flags = ["--one-process", "--tls", "--etcd-client-ca", &trusted.authority()];
    let plinth =
        Plinth::start(&[&["up", "--nodes", "1", "--etcd-version=3.6.5"], &flags[..]].concat())?;
    // Everything below relies on the flags being remembered.
    let (url, up) = (plinth.url(), ["up", "--one-process"]);
    let plinth = plinth.restart(&up)?;
    assert_eq!(plinth.url(), url);
    let authority = plinth.cluster.directory().join("tls/ca.pem").display().to_string();
    let anonymous = etcdctl(&plinth.url())?.with(&["--cacert", &authority]);
    let with = |(certificate, key): (String, String)| {
        anonymous.with(&["--cert", &certificate, "--key", &key])
    };

    let kube = with(trusted.issue("kube")?);
    kube.run(&["put", "elsewhere", "0"])?;
    assert!(kube.run(&["endpoint", "status"])?.contains(" 3.6.5,"));
    plinth.anonymous_cli.fails(&["get", "elsewhere"], "--etcd-client-ca")?;
    assert_eq!(plinth.cli.run(&["get", "elsewhere"])?, "0");

    // A certificate's holder can prepare users, which closes nothing.
    kube.run(&["user", "add", "probe", "--no-password"])?;
    assert!(kube.run(&["auth", "status"])?.contains("Status: false"));

    let token = add_user(&plinth, "kube")?;
    eventually("kube is known", || kube.fails(&["get", "elsewhere"], DENIED))?;
    kube.run(&["put", "kube/a", "1"])?;
    with(trusted.issue("stranger")?).fails(&["get", "kube/a"], DENIED)?;
    with(trusted.issue("stranger")?).run(&["endpoint", "health"])?;
    anonymous.fails(&["get", "kube/a"], NO_USER)?;
    with(trusted.issue("probe")?).run(&["user", "get", "probe"])?;
    plinth.cli.run(&["users", "remove", "probe"])?;
    let by_password = anonymous.with(&["--user", "kube", "--password", &token]);
    assert_eq!(by_password.run(&["get", "kube/a"])?, "kube/a\n1");

    // Unlike a token, a password needs a certificate too, as in etcd. The certificate's name does not matter.
    let administrator = plinth.cluster.directory().join("admin-token");
    let administrator = std::fs::read_to_string(administrator)?;
    let root = anonymous.with(&["--user", "root", "--password", administrator.trim()]);
    root.run(&["user", "add", "app:secret"])?;
    let login = ["--user", "app:secret", "user", "get", "app"];
    with(trusted.issue("stranger")?).run(&login)?;
    anonymous.fails(&login, "invalid user ID or password")?;
    plinth.cli.run(&["users", "remove", "app"])?;

    // The Go client retries a refused handshake until its timeout. In TLS 1.3 it writes before the server has judged its
    // certificate, so it reports either the alert or the closed connection.
    for (files, cause) in [
        (untrusted.issue("kube")?, "has another key"),
        (trusted.issue_with("kube", Some(Defect::Expired))?, "has expired"),
    ] {
        let refused = with(files).with(&["--command-timeout=1s"]);
        refused.fails(&["put", "kube/a", "2"], "latest balancer error")?;
        eventually("the refusal is logged", || refusal_is_logged(&plinth, cause))?;
    }
    assert_eq!(plinth.cli.run(&["get", "kube/a"])?, "1");

    let plinth = plinth.restart(&[&up[..], &["--no-etcd"]].concat())?;
    assert!(plinth.cluster.ready.etcd.is_empty());
    assert!(!plinth.cluster.directory().join("etcd.json").exists());

    // A gateway without the flag keeps the protection, even without users, until the administrator lifts it.
    plinth.cli.run(&["users", "remove", "kube"])?;
    plinth.cli.run(&["users", "disable"])?;
    let read = ["get", "kube/a"];
    eventually("kube is gone", || plinth.anonymous_cli.fails(&read, "require_credentials=1"))?;
    plinth.cli.run(&["config", "set", "require_credentials=0"])?;
    assert_eq!(eventually("the cluster is open", || plinth.anonymous_cli.run(&read))?, "1");
    Ok(())
}

pub(crate) fn refusal_is_logged(plinth: &Plinth, cause: &str) -> Outcome {
    let mut logs = String::new();
    for entry in std::fs::read_dir(plinth.cluster.directory().join("node-1"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "log") {
            logs += &std::fs::read_to_string(path)?;
        }
    }
    let is_logged = logs.lines().any(|line| line.contains(cause) && line.contains("127.0.0.1:"));
    ensure!(is_logged, "no line has {cause:?} and an address: {logs}");
    Ok(())
}
