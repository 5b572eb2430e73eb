//! Users of transactions over HTTP, and a judge of what they saw: nothing but a strictly serializable
//! store, whatever befalls the cluster meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, join_all};
use http::{Request, Response};
use plinth_runtime::Runtime;
use plinth_test_histories::model::{Model, Options};
use plinth_test_histories::users::{Lost, User, World};
use plinth_test_histories::{Fate, Journal, Marks, Transaction, examine, look, workloads};

/// The longest pause between two transactions of a user: what all of them leave must fit into one read.
const PAUSE: Duration = Duration::from_millis(120);
/// How long a user waits for an answer. Longer than a gateway's own deadline.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often all is looked at in the end, if need be.
const LOOKS: usize = 10;

struct Gateways {
    runtime: Runtime,
    http: reqwest::Client,
    urls: Vec<String>,
    is_working: AtomicBool,
}

impl Gateways {
    fn new(urls: Vec<String>) -> anyhow::Result<Arc<Gateways>> {
        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(PATIENCE)
            .tls_backend_preconfigured(plinth_tls::Trust::Nobody.config()?)
            .build()?;
        Ok(Arc::new(Gateways { runtime: Runtime::real(), http, urls, is_working: true.into() }))
    }

    /// Runs `users` on another thread, and tells them to stop when `act` returns.
    fn during<T: Send>(
        &self,
        act: impl FnOnce() -> anyhow::Result<()>,
        users: impl AsyncFnOnce() -> T + Send,
    ) -> anyhow::Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::scope(|scope| {
            let users = scope.spawn(|| runtime.block_on(users()));
            let acted = act();
            self.is_working.store(false, Ordering::Relaxed);
            acted.and(users.join().map_err(|_| anyhow::Error::msg("the users panicked")))
        })
    }
}

impl World for Gateways {
    fn gateways(&self) -> usize {
        self.urls.len()
    }

    fn random(&self) -> u64 {
        self.runtime.random_u64()
    }

    fn is_working(&self) -> bool {
        self.is_working.load(Ordering::Relaxed)
    }

    fn pause(&self) -> Duration {
        PAUSE
    }

    fn send(
        &self,
        gateway: usize,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Result<Response<Bytes>, Lost>> {
        let (head, body) = request.into_parts();
        let url = format!("{}{}", self.urls[gateway], head.uri);
        let request = self.http.request(head.method, url).headers(head.headers).body(body);
        async move {
            let lost = |error: reqwest::Error| match error.is_connect() {
                true => Lost::NotSent(error.to_string()),
                false => Lost::Unanswered(error.to_string()),
            };
            let answer = request.send().await.map_err(lost)?;
            let mut response = Response::new(Bytes::new());
            *response.status_mut() = answer.status();
            *response.headers_mut() = answer.headers().clone();
            let body = answer.bytes().await.map_err(|error| Lost::Unanswered(error.to_string()))?;
            Ok(response.map(|_| body))
        }
        .boxed()
    }
}

/// Everybody works until told to stop, then all is looked at once more.
async fn use_it(user: &User) -> Result<Marks, String> {
    let tasks = workloads::ALL.iter().flat_map(|workload| (workload.start)(user.clone()));
    join_all(tasks).await;
    let mut marks = look(user).await;
    for _ in 1..LOOKS {
        if marks.is_ok() {
            break;
        }
        marks = look(user).await;
    }
    marks
}

/// Runs the model's clients at all gateways during `act`, which must leave the cluster healthy. Returns
/// [their counts](Model::counts).
///
/// # Errors
/// `act` fails, or a response contradicts the model.
pub fn check_against_model(
    gateways: Vec<String>,
    options: Options,
    act: impl FnOnce(&Model) -> anyhow::Result<()>,
) -> anyhow::Result<BTreeMap<&'static str, u64>> {
    let world = Gateways::new(gateways)?;
    let model = Model::new(world.clone(), options);
    let clients = async || {
        join_all(model.clients()).await;
        model.finish().await
    };
    let wrong = world.during(|| act(&model), clients)?;
    ensure!(wrong.is_empty(), "{wrong:#?}");
    Ok(model.counts())
}

/// Users of every workload work at all of the gateways while `act` goes on, which is told what they have
/// done so far. What they saw is judged then, and how much each workload has done is printed.
///
/// # Errors
/// `act` fails, not all can be looked at in the end, a workload has committed nothing, or something was
/// seen that a strictly serializable store does not show: a lost write, a stale read.
pub fn while_they_work(
    gateways: Vec<String>,
    act: impl FnOnce(&Journal) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let journal = Journal::default();
    let world = Gateways::new(gateways)?;
    let user = User::new(world.clone(), journal.clone(), "users");
    let marks = world.during(|| act(&journal), async || use_it(&user).await)?;
    let marks = marks.map_err(anyhow::Error::msg)?;
    let wrong = examine(&journal, Some(&marks));
    ensure!(wrong.is_empty(), "{wrong:#?}");
    let transactions = journal.transactions();
    let count = |is_it: &dyn Fn(&&Transaction) -> bool| transactions.iter().filter(is_it).count();
    for workload in workloads::ALL {
        let of = |transaction: &&Transaction| transaction.workload == workload.name;
        let committed = count(&|transaction| of(transaction) && transaction.is_committed());
        println!("  {}: {committed} of {} committed", workload.name, count(&of));
        ensure!(committed > 0, "{} has done nothing", workload.name);
    }
    let unknown = count(&|transaction| matches!(transaction.fate, Fate::Unknown(_)));
    println!("  {} transactions, {unknown} of unknown fate", transactions.len());
    Ok(())
}
