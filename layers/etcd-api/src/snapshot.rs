//! Snapshot, which sends the keys and leases of one version, and the users, as a file that etcd restores.
//!
//! The gateway first reads everything into a sorted temporary file, and only then sends. The version's history is therefore
//! held for one scan, however slow the client is. Dropping the call removes the file.
//!
//! The HTTP API exports the same file for one prefix, with only that tenant's leases, users and roles.

mod accounts;
mod job;
mod skipping;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use plinth_access::errors::IMPORT_REMEDY;
use plinth_api::ErrorCode;
use plinth_api::common::DiskSpace;
use plinth_api::import::{SkippedKeys, check_tenant_key, check_tenant_roles, neighbours_keys};
use plinth_api::leases::LeaseId;
use plinth_data::RowPage;
use plinth_data::copy::{LeaseClock, LeaseCursor, LeasePage};
use plinth_data::lease_ids::{etcd_lease_id, is_etcd_lease};
use plinth_data::reader::{At, PAGE_ROWS, Reader};
use plinth_etcd::{Code, KeyValue, SnapshotRequest, SnapshotResponse, Status};
use plinth_etcd_snapshot::{Accounts, Builder, Encoder, Scratch};
use plinth_import::row::{ImportRow, imported_keys};
use plinth_runtime::Runtime;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, KeyRow, Version};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::sleep;

pub use self::job::Exporter;
use self::job::{Job, Requester};
use self::skipping::IntactRows;
use super::call::{Call, Effect, Responses};
use super::convert::{etcd_key_range, etcd_key_value, etcd_revision};
use super::error::Error;
use super::gateway::EtcdGateway;
use super::patience::patiently;

/// The memory for sorting. Each API of a gateway makes one snapshot at a time, so no budget counts it.
const SORT_BYTES: usize = 16 << 20;
/// The time that a page takes with the fault `gateway.slow_snapshot`.
const SLOW_PAGE: Duration = Duration::from_secs(15);

/// The maximum size of the names of the damaged keys that one snapshot leaves out.
const SKIPPED_BYTES: usize = 16 << 20;

const EXPIRED: &str = "plinth: the snapshot's revision left the history before all keys were read; the writes since \
    then exceeded history_hold_bytes or the free disk space, or a large range was deleted; retry";

/// The next bytes of a snapshot.
struct Part {
    chunk: Vec<u8>,
    remaining_bytes: u64,
}

/// A snapshot whose keys have all been read.
struct Prepared {
    revision: i64,
    /// The damaged keys that were left out.
    skipped_keys: Vec<Key>,
    parts: Responses<Part>,
}

/// The result of copying the keys.
struct CopiedKeys {
    spool: Spool,
    /// The leases of the keys. Empty if the snapshot is of the whole cluster.
    leases: BTreeSet<LeaseId>,
    skipped_keys: Vec<Key>,
}

pub(super) async fn snapshot(
    call: Call,
    _: SnapshotRequest,
) -> Result<Responses<SnapshotResponse>, Error> {
    let principal = call.admit(Effect::Read).await?.principal().clone();
    // `etcdctl` would report the fence only as a missing leader.
    principal.check_no_import().map_err(|failure| refusal(&failure.0.detail))?;
    principal.may_copy_everything()?;
    let turn = Arc::clone(&call.server().snapshot_turn).lock_owned().await;

    let gateway = Arc::clone(&call.server().gateway);
    let job = Job { gateway, requester: Requester::Etcd(call.clone()), prefix: Key::default() };
    let Prepared { revision, parts, .. } = make(job, turn).await?;

    let respond = move |Part { chunk, remaining_bytes }: Part| SnapshotResponse {
        header: call.header(revision),
        remaining_bytes,
        blob: chunk.into(),
    };
    Ok(parts.map_ok(respond).boxed())
}

/// Makes a snapshot of the keys with a prefix once it has the `turn`, and returns the file's bytes. If the exporter
/// skips damaged keys, a line that names them comes first. A header could not, since the head may be sent before they are known.
pub async fn export_snapshot(
    gateway: Arc<EtcdGateway>,
    exporter: Exporter,
    prefix: Key,
    turn: Arc<Mutex<()>>,
) -> Result<BoxStream<'static, Result<Vec<u8>, Failure>>, Failure> {
    let turn = turn.lock_owned().await;
    let skips_damaged = exporter.skips_damaged;
    let job = Job { gateway, requester: Requester::Http(Box::new(exporter)), prefix };
    let Prepared { skipped_keys, parts, .. } = make(job, turn).await.map_err(http_failure)?;

    let chunks = parts.map_ok(|part: Part| part.chunk).map_err(http_failure);
    if !skips_damaged {
        return Ok(chunks.boxed());
    }
    let line = format!("{}\n", serde_json::json!(SkippedKeys { skipped_keys }));
    Ok(stream::iter([Ok(line.into_bytes())]).chain(chunks).boxed())
}

fn http_failure(error: Error) -> Failure {
    if let Some(cause) = error.cause() {
        return cause.clone();
    }
    let status = error.status();
    let code = if status.code == Code::Unavailable {
        ErrorCode::NotReady
    } else {
        ErrorCode::Unsatisfiable
    };
    Failure::new(code, status.message.trim_start_matches("plinth: "))
}

/// Reads everything that the snapshot needs.
async fn make(job: Job, turn: OwnedMutexGuard<()>) -> Result<Prepared, Error> {
    // Clients would retry a standby's usual refusal without a word.
    if job.gateway.observer.standby.last_standby_status().is_some() {
        let why = "plinth: this cluster is a standby; take the snapshot at the primary";
        return Err(Status::new(Code::FailedPrecondition, why).into());
    }

    let version = patiently(|| choose_version(&job)).await?;
    let held = job.gateway.engine.long_reads().hold(version);
    Box::pin(check_neighbours(&job, version)).await?;
    // etcd lets a watch start at its compacted revision, and the file lacks the deletions of `version`.
    let revision = etcd_revision(version) + 1;

    // Leases have no history, so they come first. But only a prefix's keys show which leases belong to it.
    let mut spool = Spool::new(&job.gateway, revision);
    if job.is_whole() {
        spool = Box::pin(copy_leases(&job, version, None, spool)).await?;
    }
    let CopiedKeys { mut spool, leases, skipped_keys } =
        Box::pin(copy_keys(&job, version, spool)).await?;
    drop(held);
    if !leases.is_empty() {
        spool = Box::pin(copy_leases(&job, version, Some(&leases), spool)).await?;
    }

    // Users come last, so that the file has any protection that was added during the scan.
    let accounts = Box::pin(patiently(|| read_accounts(&job))).await?;
    let spool = spool.add(move |builder| builder.add_accounts(&accounts)).await?;
    let (mut encoder, disk) = spool.finish().await?;

    let parts: Responses<Part> = Box::pin(async_stream::try_stream! {
        let _turn = turn;
        while encoder.remaining_bytes() != Some(0) {
            patiently(|| job.authorize()).await?;
            let (advanced, chunk) = disk.run(move || encoder.next_chunk().map(|chunk| (encoder, chunk))).await?;
            encoder = advanced;

            if let Some(remaining_bytes) = encoder.remaining_bytes().filter(|_| !chunk.is_empty()) {
                yield Part { chunk, remaining_bytes };
            }
        }
    });
    Ok(Prepared { revision, skipped_keys, parts })
}

async fn choose_version(job: &Job) -> Result<Version, Error> {
    let copier = job.authorize().await?;
    let scoped = copier.scoped();
    let version = scoped.read_version().await?;

    // Such a file would look valid, but lack keys and leases.
    let keys = KeyRange::of_prefix(&job.prefix);
    if let Some(ImportRow { id, prefix, .. }) =
        job.gateway.imports.unfinished(scoped, version).await?
        && imported_keys(prefix.as_ref()).intersection(&keys).is_some()
    {
        return Err(refusal(&format!("the import {id:?} has not finished; {IMPORT_REMEDY}")));
    }

    // A restore may have begun while an export waited for its turn.
    if let Some(fence) = scoped.topology().await?.fence()
        && fence.keys().intersection(&keys).is_some()
    {
        return Err(refusal("some of the keys are being restored; see `plinth status`"));
    }
    Ok(version)
}

/// Refuses a prefix that covers other tenants' keys. This comes first, because a late failure only cuts the response off.
async fn check_neighbours(job: &Job, version: Version) -> Result<(), Error> {
    for keys in neighbours_keys(&job.prefix) {
        let mut rest = Some(keys);
        while let Some(range) = rest {
            let IntactRows { page, skipped } = read_intact_keys(job, &range, version).await?;
            for key in page.rows.iter().map(|row| &row.key).chain(&skipped) {
                check_tenant_key(&job.prefix, key).map_err(|why| refusal(&why))?;
            }
            rest = page.rest;
        }
    }
    Ok(())
}

fn refusal(detail: &str) -> Error {
    Status::new(Code::FailedPrecondition, format!("plinth: {detail}")).into()
}

async fn read_accounts(job: &Job) -> Result<Accounts, Error> {
    // The principal must not be older than the configuration, or it could get hashes that it may no longer see.
    let gateway = &job.gateway;
    let topology = gateway.gatekeeper.topology(gateway.engine.deadline()).await?;
    let principal = job.authorize().await?.scoped().principal().clone();
    let saver = job.saver(&principal).await?;

    // A cluster that only requires certificates corresponds to etcd's `--client-cert-auth`, which no snapshot carries.
    // Switching authentication on for it would lock out clients such as Kubernetes.
    let config = &topology.live.recorded.config;
    let is_protected =
        config.checks_users() || gateway.gatekeeper.openness().stands_in_for_users(config);
    let now_ms = gateway.context.runtime().unix_ms();
    if job.is_whole() {
        return Ok(accounts::translate(&config.users, &config.roles, is_protected, &saver, now_ms));
    }

    let (users, roles) = accounts::of_tenant(&config.users, &config.roles, &job.prefix);
    check_tenant_roles(&job.prefix, &roles).map_err(|why| refusal(&why))?;
    let mut tenant = accounts::translate(&users, &roles, is_protected, &saver, now_ms);

    // The password of its `root` is no token, so an import may keep it.
    for user in &mut tenant.users {
        user.password_is_token = false;
    }
    Ok(tenant)
}

async fn copy_keys(job: &Job, version: Version, mut spool: Spool) -> Result<CopiedKeys, Error> {
    // etcd cannot name the empty key.
    let keys = if job.is_whole() {
        etcd_key_range(b"\0", b"\0")
    } else {
        KeyRange::of_prefix(&job.prefix)
    };
    let mut page = RowPage { rows: Vec::new(), rest: Some(keys) };
    let mut leases = BTreeSet::new();
    let mut skipped_keys = Vec::new();
    let mut skipped_bytes = 0;
    loop {
        let RowPage { rows, rest } = page;
        if !job.is_whole() {
            leases.extend(rows.iter().filter_map(|keyed| keyed.row.lease));
        }
        let adding = spool.add(move |builder| {
            rows.into_iter().try_for_each(|row| builder.add_key(&key_value(row)))
        });
        let Some(range) = rest else {
            return Ok(CopiedKeys { spool: adding.await?, leases, skipped_keys });
        };

        let (filled, next) = futures::try_join!(adding, read_intact_keys(job, &range, version))?;
        (spool, page) = (filled, next.page);

        if let Some(key) = next.skipped {
            skipped_bytes += size_of::<Key>() + key.as_bytes().len();
            skipped_keys.push(key);
        }
        if skipped_bytes > SKIPPED_BYTES {
            return Err(refusal(
                "too many keys are damaged to name them; export as JSON Lines instead",
            ));
        }
    }
}

/// Reads a page, and passes a key that no replica can read if the job asks for that.
async fn read_intact_keys(
    job: &Job,
    range: &KeyRange,
    version: Version,
) -> Result<IntactRows, Error> {
    let read = |part: KeyRange| async move { patiently(|| read_keys(job, &part, version)).await };
    skipping::read_page(range, job.skips_damaged(), read).await
}

/// Reads a page. Compact only hides revisions from clients, so it has no effect here.
async fn read_keys(job: &Job, range: &KeyRange, version: Version) -> Result<RowPage, Error> {
    if job.gateway.context.runtime().fault("gateway.slow_snapshot") {
        sleep(SLOW_PAGE).await;
    }

    let copier = job.authorize().await?;
    let view = copier.view();
    let mut reader = Reader::new(&view).await?;

    let page = reader.page(range, At::Past(version), PAGE_ROWS, false, true, 0).await;
    page.map_err(|failure| match failure.0.code {
        ErrorCode::HistoryGone => Error::caused(Status::new(Code::Aborted, EXPIRED), failure),
        _ => failure.into(),
    })
}

fn key_value(KeyRow { key, row }: KeyRow) -> KeyValue {
    KeyValue { lease: row.lease.map_or(0, lease_id), ..etcd_key_value(key, row) }
}

/// etcd 3.4 does not load leases with negative ids, and half of the HTTP API's would have one.
fn lease_id(id: LeaseId) -> i64 {
    if is_etcd_lease(id) { etcd_lease_id(id) } else { (etcd_lease_id(id) & i64::MAX).max(1) }
}

/// Copies the leases at `version`. If that becomes unreadable, after 5 s or a recovery, it continues at a later one. A
/// lease that has ended in between is then missing, and the builder lets its keys expire. `selection` is `None` for all leases.
async fn copy_leases(
    job: &Job,
    version: Version,
    selection: Option<&BTreeSet<LeaseId>>,
    mut spool: Spool,
) -> Result<Spool, Error> {
    let mut rest = Some(LeaseCursor::first());
    let mut clock = match job.authorize().await {
        Ok(copier) => copier.lease_clock(version).await.ok(),
        Err(_) => None,
    };

    while let Some(cursor) = rest {
        let mut page = None;
        if let Some(clock) = &clock
            && let Ok(copier) = job.authorize().await
        {
            page = copier.leases(clock, &cursor, selection).await.ok();
        }

        // A lasting error shows again here.
        let LeasePage { ttls, unread } = if let Some(page) = page {
            page
        } else {
            let (later, page) = patiently(|| latest_leases(job, &cursor, selection)).await?;
            clock = Some(later);
            page
        };

        let adding = spool.add(move |builder| {
            ttls.into_iter().try_for_each(|(id, ttl)| {
                builder.add_lease(lease_id(id), ttl.seconds().cast_signed())
            })
        });
        spool = adding.await?;
        rest = unread;
    }
    Ok(spool)
}

async fn latest_leases(
    job: &Job,
    cursor: &LeaseCursor,
    selection: Option<&BTreeSet<LeaseId>>,
) -> Result<(LeaseClock, LeasePage), Error> {
    let copier = job.authorize().await?;
    let clock = copier.lease_clock(copier.scoped().read_version().await?).await?;
    let page = copier.leases(&clock, cursor, selection).await?;
    Ok((clock, page))
}

/// A builder with its disk.
struct Spool {
    builder: Builder,
    disk: ScratchDisk,
}

impl Spool {
    fn new(gateway: &EtcdGateway, revision: i64) -> Spool {
        let directory = scratch_directory(&gateway.directory);
        let scratch = Scratch { directory: directory.clone(), memory_bytes: SORT_BYTES };
        let disk =
            ScratchDisk { runtime: gateway.context.runtime().clone(), directory, is_used: false };
        Spool { builder: Builder::new(revision, disk.runtime.unix_ms(), scratch), disk }
    }

    async fn add(
        self,
        fill: impl FnOnce(&mut Builder) -> io::Result<()> + Send + 'static,
    ) -> Result<Spool, Error> {
        let Spool { mut builder, disk } = self;
        let builder = disk.run(move || fill(&mut builder).map(|()| builder)).await?;
        Ok(Spool { disk: ScratchDisk { is_used: builder.uses_disk(), ..disk }, builder })
    }

    async fn finish(self) -> Result<(Encoder, ScratchDisk), Error> {
        let Spool { builder, disk } = self;
        Ok((disk.run(move || builder.finish()).await?, disk))
    }
}

/// The disk of the temporary file, which the node's log and storages may share.
#[derive(Clone)]
struct ScratchDisk {
    runtime: Runtime,
    directory: PathBuf,
    is_used: bool,
}

impl ScratchDisk {
    /// Runs a step on another thread. Even one that only reads fails if space is short, so that the file is given up.
    async fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let disk = self.clone();
        let result = self.runtime.unblock(move || disk.check_free_space().and_then(|()| step()));
        result.await.map_err(|error| disk_error(&error))
    }

    fn check_free_space(&self) -> io::Result<()> {
        let Some(space) = self.runtime.disk_space(&self.directory) else { return Ok(()) };

        // Stop well before the reserve, at which the node's shards would move away.
        let least =
            DiskSpace { free_bytes: space.free, total_bytes: space.total }.reserve() * 3 / 2;
        if !self.is_used || space.free >= least {
            return Ok(());
        }
        let (directory, mib) = (self.directory.display(), least >> 20);
        Err(io::Error::other(format!(
            "its temporary file leaves less than {mib} MiB free in {directory}"
        )))
    }
}

/// A gateway stores nothing, so its own directory may not exist. A file without a name can just as well be in the node's.
fn scratch_directory(own: &Path) -> PathBuf {
    if own.as_os_str().is_empty() {
        return std::env::temp_dir();
    }
    own.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new(".")).to_owned()
}

fn disk_error(error: &io::Error) -> Error {
    let message = format!(
        "plinth: cannot make the snapshot: {error}; use a gateway whose --data-dir has space for all keys and values"
    );
    Status::new(Code::FailedPrecondition, message).into()
}
