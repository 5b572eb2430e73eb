//! Tenants whose values share every value file use up the disks, and must get their garbage back.
//!
//! Eight tenants write in turns. Deleting or overwriting the values of one thus leaves each file
//! about seven eighths live, and frees nothing unless a storage rewrites such files.
//!
//! With [`FILE_WEIGHT`], a value takes half a MiB of its disk. Measured in values:
//!
//! | amount | values |
//! |---|---|
//! | a file | 12 |
//! | the margin above the reserve at which commits resume | 52 |
//! | the space above the reserve, before overwrites | 90 |
//! | a tenant | 110 |
//! | the reserve | 210 |

use std::time::Duration;

use anyhow::{bail, ensure};
use futures::future::try_join_all;
use http::{Method, StatusCode};
use serde_json::json;
use tokio::time::sleep;

use super::values::value;
use super::{Shift, persist};
use crate::cluster::Shape;
use crate::nemesis::Directive;

const FILE_WEIGHT: usize = 256;
const TENANTS: usize = 8;
/// The number of each tenant's keys.
const KEYS: usize = 110;
/// The tenant that is deleted or overwritten while faults continue.
const VICTIM: usize = 0;
/// The tenant that must be able to write afterwards.
const NEIGHBOUR: usize = 1;
/// The number of its writes. That is several times as many as pass before a full disk is noticed.
const LAST_WRITES: usize = 48;
/// The pause after a write on a tight disk, which bounds how far the reserve is overrun.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// Gives a cluster finite disks, on which only the value files matter.
pub(crate) fn shape_tight_disks(shape: &mut Shape) {
    shape.has_finite_disks = true;
    shape.value_file_weight = FILE_WEIGHT;
    shape.tuning.storage.value_file_bytes = 24_000;
    // A flush writes in key order, so one with many rounds would separate the tenants.
    shape.tuning.storage.flush_delay = Duration::from_millis(50);
    // The history does not know the weight of the files that it keeps, and would not yield them.
    shape.parameters.history_ms = 0;
}

/// Writes until the cluster refuses that, and then deletes a tenant.
pub(super) async fn delete_tenant(shift: &Shift<'_>) -> anyhow::Result<()> {
    load(shift).await?;
    shift.order(Directive::TightenDisks(8 << 20));
    let added = fill(shift).await?;

    shift.note(format!("deletes tenant {VICTIM}, after {added} more values"));
    let range = json!({"from": format!("tenant-{VICTIM}/"), "to": format!("tenant-{VICTIM}0")});
    let body = json!({"mutations": [{"clear_range": range}]}).to_string();
    persist("delete a tenant", async || {
        let gateway = shift.scene.any_gateway();
        let response = gateway.post("/v1/transactions", body.clone().into()).await?;
        ensure!(response.status().is_success(), "{:?}", response.body());
        Ok(())
    })
    .await?;
    disturb(shift).await?;

    for number in 0..added {
        shift.check_value(&added_key(number), Some(0)).await?;
    }
    conclude(shift, None).await
}

/// Overwrites a tenant's values, which take more than the free space. Nothing is deleted.
pub(super) async fn overwrite_tenant(shift: &Shift<'_>) -> anyhow::Result<()> {
    load(shift).await?;
    shift.order(Directive::TightenDisks(44 << 20));

    shift.note(format!("overwrites tenant {VICTIM}"));
    tokio::try_join!(overwrite(shift, VICTIM, KEYS), disturb(shift))?;
    conclude(shift, Some(1)).await
}

fn key(tenant: usize, number: usize) -> String {
    format!("tenant-{tenant}/{number:03}")
}

/// Returns a key beyond [`KEYS`]. The tenants take turns, apart from the victim.
fn added_key(number: usize) -> String {
    key(NEIGHBOUR + number % (TENANTS - 1), KEYS + number)
}

/// Writes all keys without faults, since a storage that catches up flushes many rounds at once.
async fn load(shift: &Shift<'_>) -> anyhow::Result<()> {
    shift.settle().await?;
    for number in 0..KEYS {
        let keys: Vec<String> = (0..TENANTS).map(|tenant| key(tenant, number)).collect();
        try_join_all(keys.iter().map(|key| shift.write_value("load a value", key, 0))).await?;
        shift.pause(30, 20).await;
    }

    // The last flush must precede the measurement of the disks.
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// Adds keys until one is refused for lack of space. Returns the number of those before it.
async fn fill(shift: &Shift<'_>) -> anyhow::Result<usize> {
    for number in 0..KEYS {
        let key = added_key(number);
        let path = format!("/v1/keys/{key}");
        let is_refused = persist("fill the disks", async || {
            let gateway = shift.scene.any_gateway();
            let response = gateway.request(Method::PUT, &path, value(&key, 0).into()).await?;
            let is_refused = response.status() == StatusCode::INSUFFICIENT_STORAGE;
            ensure!(is_refused || response.status().is_success(), "{:?}", response.body());
            Ok(is_refused)
        })
        .await?;
        if is_refused {
            return Ok(number);
        }
        sleep(WRITE_PAUSE).await;
    }
    bail!("{KEYS} values were accepted, although the disks had no space for them")
}

/// Overwrites the first `count` keys of a tenant.
async fn overwrite(shift: &Shift<'_>, tenant: usize, count: usize) -> anyhow::Result<()> {
    for number in 0..count {
        shift.write_value("write on tight disks", &key(tenant, number), 1).await?;
        sleep(WRITE_PAUSE).await;
    }
    Ok(())
}

/// Allows random faults while the storages rewrite their files, and also kills each storage once.
async fn disturb(shift: &Shift<'_>) -> anyhow::Result<()> {
    shift.resume_faults();
    for storage in shift.first_storages() {
        shift.pause(1_500, 3_000).await;
        shift.note(format!("kills {storage}"));
        shift.order(Directive::Kill(vec![storage]));
    }
    shift.settle().await
}

/// Requires further writes, and checks every key. `victim` is the number of its overwrites.
///
/// No fault occurs meanwhile, because each new epoch accepts some writes before it knows the disks.
async fn conclude(shift: &Shift<'_>, victim: Option<usize>) -> anyhow::Result<()> {
    overwrite(shift, NEIGHBOUR, LAST_WRITES).await?;

    let check = |tenant: usize| async move {
        for number in 0..KEYS {
            let overwrites = match tenant {
                VICTIM => victim,
                NEIGHBOUR if number < LAST_WRITES => Some(1),
                _ => Some(0),
            };
            shift.check_value(&key(tenant, number), overwrites).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..TENANTS).map(check)).await?;

    shift.scene.runtime.mark("operator.space_reclaimed");
    shift.finish();
    Ok(())
}
