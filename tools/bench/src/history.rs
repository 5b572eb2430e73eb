//! The cost of history: the same loads with `history_ms=0` and with its default.

use std::sync::Arc;

use plinth_load::{Import, Load, Mix, Operation, Order, Protocol};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::figure::Figure;
use crate::fill::fill;
use crate::plinth::Plinth;
use crate::table::Table;
use crate::{Bench, processes};

pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let keys = bench.extent.headline_keys;
    let mut table = Table::new([
        "history_ms",
        "import, keys/s",
        "put/s",
        "µs CPU",
        "put/s of one key",
        "µs CPU",
    ]);
    let mut all = Vec::new();
    for history_ms in [0, 600_000] {
        let directory = bench.fresh("history")?;
        let mut plinth = Plinth::start(&bench.plinth, &directory)?;
        plinth.settled().await?;
        plinth.configure("history_ms", history_ms).await?;
        let import = Arc::new(Import::new(keys, Order::Sorted));
        let load = Load {
            keys,
            import: Some(Arc::clone(&import)),
            server_processes: processes::tree(plinth.root())?,
            ..Load::new(Protocol::Plinth, plinth.urls()[..1].to_vec(), Mix::only(Operation::Put))
        };
        let started = Instant::now();
        fill(bench, &import, &load, keys).await?;
        let imported = keys as f64 / started.elapsed().as_secs_f64();
        let spread = Figure::measure(bench, "put", load.clone()).await?;
        let hot = Figure::measure(bench, "put", Load { keys: 1, ..load }).await?;
        plinth.stop().await?;
        let cpu = |figure: &Figure| figure.server_cpu_us.unwrap_or(f64::NAN);
        let row = [
            history_ms as f64,
            imported,
            spread.per_second,
            cpu(&spread),
            hot.per_second,
            cpu(&hot),
        ];
        table.row(row.map(|number| format!("{number:.0}")));
        all.push(json!({"history_ms": history_ms, "import_per_second": imported, "put": spread, "hot_put": hot}));
    }
    println!("## History, with {keys} keys\n\n{table}");
    Ok(Value::Array(all))
}
