//! Exports what a service uses of its machine. The figures are read only when the metrics are scraped.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use parking_lot::Mutex;
use plinth_api::common::DiskSpace;
use plinth_service::Context;
use plinth_telemetry::MetricError;
use plinth_types::ServiceKind;

/// Registers the metrics of a service whose data is in `directory`.
pub(crate) fn export(context: &Context, directory: &Path) -> Result<(), MetricError> {
    static IS_PROCESS_EXPORTED: AtomicBool = AtomicBool::new(false);

    // Only a process's first service reports it, so that sums are right. If there are several, the first is a foreman,
    // which outlives the others.
    if context.runtime().is_real() && !IS_PROCESS_EXPORTED.swap(true, Ordering::Relaxed) {
        export_process(context)?;
    }

    // A gateway stores nothing, but it may be the only service of its node that is scraped.
    let kind = context.service().kind();
    if kind.is_durable() || kind == ServiceKind::Gateway {
        export_disk(context, directory.to_owned())?;
    }
    Ok(())
}

fn export_process(context: &Context) -> Result<(), MetricError> {
    let memory = context.metrics().gauge(
        "process_memory_bytes",
        "Resident memory of the process, without mapped files. One service of each process reports it",
    )?;
    // Without the lock, concurrent scrapes could add the same increase twice.
    let cpu = Mutex::new(context.metrics().counter(
        "process_cpu_milliseconds_total",
        "User and system time of the process. One service of each process reports it",
    )?);

    let pid = context.runtime().process_id();
    context.before_metrics(move || {
        if let Some(kib) = plinth_os::anonymous_memory_kib() {
            memory.set((kib << 10).cast_signed());
        }
        if let Some(time) = plinth_os::process_cpu_time(pid) {
            let cpu = cpu.lock();
            cpu.inc_by((time.as_millis() as u64).saturating_sub(cpu.get()));
        }
        ready(()).boxed()
    });
    Ok(())
}

fn export_disk(context: &Context, directory: PathBuf) -> Result<(), MetricError> {
    // A vector without labels has no sample until it is set, whereas a plain gauge would report a full disk.
    let metrics = context.metrics();
    let free = metrics.gauge_vec(
        "disk_free_bytes",
        "Free space on the file system of the service's data directory",
        &[],
    )?;
    let size = metrics.gauge_vec(
        "disk_size_bytes",
        "Size of the file system of the service's data directory",
        &[],
    )?;
    let reserve = metrics.gauge_vec(
        "disk_reserve_bytes",
        "The free space below which the disk counts as full",
        &[],
    )?;

    let runtime = context.runtime().clone();
    context.before_metrics(move || {
        // A service creates its directory only once it has data.
        if let Some(space) = directory.ancestors().find_map(|path| runtime.disk_space(path)) {
            let reserved = DiskSpace { free_bytes: space.free, total_bytes: space.total }.reserve();
            for (gauge, bytes) in [(&free, space.free), (&size, space.total), (&reserve, reserved)]
            {
                gauge.with_label_values::<&str>(&[]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
        ready(()).boxed()
    });
    Ok(())
}
