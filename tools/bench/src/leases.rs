//! How late a lock expires beside many other leases, and whether expiry keeps up with writers.

use std::cell::Cell;
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use reqwest::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::Bench;
use crate::plinth::Plinth;
use crate::table::Table;

const WRITERS: u64 = 8;
/// Keys in a transaction, each with its own lease.
const BATCH: u64 = 500;
const LOCK_TTL: Duration = Duration::from_secs(2);
const LOCKS: usize = 8;
const POLL: Duration = Duration::from_millis(20);
/// The TTL of the keys that expire together. They are written within this time.
const BULK_TTL: Duration = Duration::from_secs(10);

struct Trial {
    client: reqwest::Client,
    url: String,
    locks: Cell<u64>,
}

impl Trial {
    /// Writes about `count` keys with a lease each, as fast as they are admitted, and counts them in `written`.
    async fn write(
        &self,
        prefix: &str,
        ttl: Duration,
        count: u64,
        written: &Cell<u64>,
    ) -> anyhow::Result<()> {
        let (next, ttl) = (Cell::new(0), format!("{}s", ttl.as_secs()));
        let writer = async |_| {
            while next.get() < count {
                let first = next.replace(next.get() + BATCH);
                let set = |number| json!({"set": {"key": format!("{prefix}{number:09}"), "value": "v", "ttl": ttl}});
                let body =
                    json!({"mutations": (first..first + BATCH).map(set).collect::<Vec<_>>()});
                loop {
                    match self
                        .client
                        .post(format!("{}/v1/transactions", self.url))
                        .json(&body)
                        .send()
                        .await?
                        .status()
                    {
                        StatusCode::OK => break written.update(|sum| sum + BATCH),
                        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                            sleep(POLL).await
                        }
                        status => anyhow::bail!("a write failed with {status}"),
                    }
                }
            }
            Ok(())
        };
        try_join_all((0..WRITERS).map(writer)).await.map(drop)
    }

    /// Takes a lock, and returns how long after its TTL it was gone, counted from the response to the write.
    async fn lock(&self) -> anyhow::Result<f64> {
        let url = format!("{}/v1/keys/lock/{}", self.url, self.locks.replace(self.locks.get() + 1));
        self.client
            .put(format!("{url}?ttl={}s", LOCK_TTL.as_secs()))
            .body("v")
            .send()
            .await?
            .error_for_status()?;
        let due = Instant::now() + LOCK_TTL;
        sleep(LOCK_TTL).await;
        while self.client.get(&url).send().await?.status() != StatusCode::NOT_FOUND {
            ensure!(due.elapsed() < 60 * LOCK_TTL, "a lock does not expire");
            sleep(POLL).await;
        }
        Ok(due.elapsed().as_secs_f64())
    }

    /// Takes locks that are spread over a period, and returns the greatest delay.
    async fn locks(&self, period: Duration) -> anyhow::Result<f64> {
        let lock = async |number| {
            sleep(period * number / LOCKS as u32).await;
            self.lock().await
        };
        Ok(try_join_all((0..LOCKS as u32).map(lock)).await?.into_iter().fold(0.0, f64::max))
    }

    /// Returns the seconds until a prefix has no keys.
    async fn drained(&self, prefix: &str) -> anyhow::Result<f64> {
        let (started, url) =
            (Instant::now(), format!("{}/v1/keys?prefix={prefix}&limit=1&reverse=true", self.url));
        while self.client.get(&url).send().await?.json::<Value>().await?["items"] != json!([]) {
            sleep(10 * POLL).await;
        }
        Ok(started.elapsed().as_secs_f64())
    }
}

pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let mut plinth = Plinth::start(&bench.plinth, &bench.fresh("leases")?)?;
    plinth.settled().await?;
    let client = crate::http::client(Duration::from_secs(30))?;
    let trial = Trial { client, url: plinth.urls()[0].clone(), locks: Cell::new(0) };
    let (present, period) = (bench.extent.headline_keys / 2, bench.extent.measure);
    let mut rows = vec![("alone".to_owned(), trial.locks(LOCK_TTL).await?, String::new())];

    let written = Cell::new(0);
    trial.write("bulk/", BULK_TTL, present / 10, &written).await?;
    let locks = async {
        sleep(BULK_TTL - 3 * LOCK_TTL).await;
        trial.locks(4 * LOCK_TTL).await
    };
    let (late, gone) = futures::try_join!(locks, trial.drained("bulk/"))?;
    let note = format!("the last is gone {:.1} s after its TTL", gone - BULK_TTL.as_secs_f64());
    rows.push((format!("{} leases expire", written.take()), late, note));

    let writing = async {
        timeout(period, trial.write("stream/", LOCK_TTL, u64::MAX / 2, &written))
            .await
            .unwrap_or(Ok(()))
    };
    let (late, gone) = futures::try_join!(trial.locks(period), async {
        writing.await?;
        trial.drained("stream/").await
    })?;
    let rate = written.take() as f64 / period.as_secs_f64();
    let note = format!(
        "{rate:.0} keys/s; the last is gone {:.1} s after its TTL",
        gone - LOCK_TTL.as_secs_f64()
    );
    rows.push(("keys with a TTL are written at full speed".to_owned(), late, note));

    trial.write("present/", Duration::from_secs(3_600), present, &written).await?;
    rows.push((
        format!("{} other leases exist", written.take()),
        trial.locks(2 * LOCK_TTL).await?,
        String::new(),
    ));
    plinth.stop().await?;

    let mut table = Table::new(["while", "latest of 8 locks, s after its TTL", "the other leases"]);
    rows.iter().for_each(|(name, late, note)| {
        table.row([name.clone(), format!("{late:.2}"), note.clone()])
    });
    println!("## Leases\n\n{table}");
    Ok(json!(rows))
}
