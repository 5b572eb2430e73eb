//! Interactive commits with an `Idempotency-Key`, on a cluster that is played.
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(dead_code)]
#[path = "../../../libs/client/tests/client/memory.rs"]
mod memory;
#[allow(dead_code)]
#[path = "../../../libs/client/tests/client/world.rs"]
mod world;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use plinth_api::gateway::{Begun, TransactionAnswer};
use plinth_api::{Target, TimeLimit};
use plinth_gateway::Config;
use plinth_runtime::{Runtime, Scope};
use plinth_service::{Host, HostOptions, Secrets, Sender, Transport};
use plinth_types::{Epoch, Key};
use serde::de::DeserializeOwned;
use tower::ServiceExt as _;

use crate::memory::{FakeStore, Mishap};
use crate::world::{WITHIN, World};

struct Asker {
    transport: Transport,
    address: String,
}

impl Asker {
    /// Of a gateway of this cluster.
    async fn new(scope: &Scope, world: &World) -> Asker {
        let options = HostOptions {
            service: "gateway-1@node-1".parse().unwrap(),
            bind: "127.0.0.1:0".to_owned(),
            advertise: None,
            cluster: None,
            secrets: Secrets::default(),
        };
        let host = Host::bind(Runtime::real(), options).await.unwrap();
        let address = host.context().pid().address.clone();
        let config = Config::new(vec![Target::address(&world.url())], None);
        drop(scope.spawn("gateway", plinth_gateway::serve(host, config)));
        let transport = Transport::new(Runtime::real(), scope.clone(), &Sender::default());
        Asker { transport, address }
    }

    async fn ask<T: DeserializeOwned>(&self, method: Method, path: &str, body: &'static str) -> T {
        let url = format!("http://{}/v1/transactions/{path}", self.address);
        let request = Request::builder().method(method).uri(url).header("idempotency-key", "order");
        let mut request = request.body(Bytes::from_static(body.as_bytes())).unwrap();
        request.extensions_mut().insert(TimeLimit(WITHIN));
        let answer = self.transport.clone().oneshot(request).await.unwrap();
        let text = String::from_utf8_lossy(answer.body());
        assert_eq!(answer.status(), StatusCode::OK, "{path}: {text}");
        serde_json::from_str(&text).unwrap()
    }
}

#[tokio::test]
async fn a_commit_whose_answer_is_lost_is_answered_as_committed() {
    let world = World::new().await;
    world.first.script(|script| script.memory = Some(FakeStore::default()));
    world.appoint(Epoch(5), 0);
    let (scope, _end) = Scope::new();
    let asker = Asker::new(&scope, &world).await;
    let Begun { transaction, .. } = asker.ask(Method::POST, "begin", "").await;
    let _: serde_json::Value = asker.ask(Method::PUT, &format!("{transaction}/keys/k0"), "v").await;
    world.first.script(|script| {
        script.memory.as_mut().unwrap().mishaps = vec![Mishap::AnswerLost];
    });
    let commit = format!("{transaction}/commit");
    let committed: TransactionAnswer = asker.ask(Method::POST, &commit, "").await;
    let users = world.first.script(|script| script.memory.as_ref().unwrap().users());
    assert_eq!(users.get(&Key::from("k0")), Some(&"v".into()));
    let again: TransactionAnswer = asker.ask(Method::POST, &commit, "").await;
    assert_eq!(again.versionstamp, committed.versionstamp);
    assert!(committed.versionstamp.is_some());
}
