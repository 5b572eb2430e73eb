//! Copies a running etcd, or a snapshot of one, into an empty cluster.
//!
//! etcd is read twice at one revision: first to find what Plinth cannot hold, then to copy. Keys keep their revisions,
//! so a client that has cached them still compares the right numbers. Leases come last, because one that expired during
//! the copy would leave its later keys behind. The cluster serves no data until the last request, so the command may end at
//! any point. Users and roles travel with the first request that changes anything, so no key is ever stored without them.
//!
//! A *tenant* is one prefix that joins a cluster with other keys. It takes the same steps, but only the prefix is unavailable,
//! the import is the last change of each key, and it brings only its own leases, users and roles.

pub(crate) mod client;
mod live;
mod snapshot;
mod source;
mod versions;

use std::collections::VecDeque;

use plinth_api::ErrorCode;
use plinth_api::import::{
    AccountsOutcome, BATCH_LIMIT, BeginImport, EtcdChanges, FinishImport, ImportBatch, ImportStep,
    ImportedAccounts, ImportedKey, ImportedLease, check_tenant_key, check_tenant_roles,
};
use plinth_api::leases::Ttl;
use plinth_api::users::Users;
use plinth_client::check_imported_key;
use plinth_etcd::KeyValue;
use plinth_etcd_snapshot::Producer;
use plinth_follow::translate::{imported_accounts, imported_key, version};
use plinth_runtime::Runtime;
use plinth_system_config::ANONYMOUS;
use plinth_types::{Key, UserName, Version};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use self::live::LiveEtcd;
use self::snapshot::SnapshotFile;
use self::source::{Source, SourceLease};
use super::flags::ImportArgs;
use super::pipeline::{BATCHES_IN_FLIGHT, join};
use crate::connection::confirm::confirm;
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::output::progress::{Progress, Totals, counted};
use crate::output::{FAILURE, USAGE, note, say};
use crate::shared::arguments::bytes_of;
use crate::shared::input_file::InputFile;
use crate::shared::stop::Stop;
use crate::shared::transaction::new_name;
use crate::signals::on_interrupt;

const BATCH_BYTES: usize = 1 << 20;
/// Leases are asked for one by one, and the first one's remaining time grows stale until the batch is committed.
const BATCH_LEASES: usize = 100;
/// The most obstacles that are listed.
const LISTED_OBSTACLES: usize = 20;

const NOTHING_IMPORTED: &str = "nothing was imported";
const NO_USERS: &str = "hint: --no-users imports only the keys and leases";
/// Follows the description of what the cluster refuses.
const INCOMPLETE: &str = "until an import finishes; etcd is unchanged\n\
    hint: run the import again, or give it up with `plinth import --abandon`";

pub(super) fn import_live(args: &ImportArgs) -> Result<(), Stop> {
    let prefix = prefix(args)?;
    Ok(import(args, &prefix, &mut LiveEtcd::connect(&args.etcd, &prefix)?)?)
}

pub(super) fn import_snapshot(args: &ImportArgs, file: InputFile) -> Result<(), Stop> {
    if args.format.is_some()
        || args.into.is_some()
        || args.overwrite
        || args.skip > 0
        || args.etcd_ttl.is_some()
    {
        let message = format!(
            "{} is a snapshot of etcd, so --format, --into, --overwrite, --skip and --etcd-ttl do not apply",
            file.name
        );
        return Err(Refused::new(USAGE, message).into());
    }

    let prefix = prefix(args)?;
    let source = SnapshotFile::open(file, prefix.clone());
    Ok(import(args, &prefix, &mut source.map_err(|error| with_advice(error, NOTHING_IMPORTED))?)?)
}

/// Users stay, because removing them could open the cluster or lock out its administrator.
const ABANDONED: &str = "the import is abandoned: its keys and leases are deleted, and the cluster serves requests again\n\
    hint: users and roles that came from etcd remain, and may have closed the cluster; see `plinth users`, remove them \
    with `plinth users remove`, and open the cluster with `plinth users disable`";

/// Gives up an unfinished import.
pub(super) fn abandon(args: &ImportArgs) -> Result<(), Refused> {
    if !args.keep_keys {
        let effect = "end any unfinished import, and delete its keys";
        confirm(&args.common.ask, args.confirm, || Ok(Some(effect.to_owned())))?;
    }

    let pool = GatewayPool::new(&args.common.ask)?;
    let path = if args.keep_keys { "/v1/import?keep_keys=true" } else { "/v1/import" };
    let step: ImportStep = pool.send(path, &Sent::Idempotent(Method::DELETE))?.read()?;
    if args.common.ask.json {
        say(&json!(step));
    } else if args.keep_keys {
        say(&"no import is unfinished; the cluster keeps its keys");
    } else {
        say(&ABANDONED);
    }
    Ok(())
}

fn prefix(args: &ImportArgs) -> Result<Vec<u8>, Stop> {
    Ok(args
        .prefix
        .as_ref()
        .map(|prefix| bytes_of(prefix, &args.common))
        .transpose()?
        .unwrap_or_default())
}

fn import(args: &ImportArgs, prefix: &[u8], source: &mut dyn Source) -> Result<(), Refused> {
    let pool = GatewayPool::new(&args.common.ask)?;
    let mut target = Target { pool, id: new_name(), tenant: None, accounts: None, outcome: None };
    let untouched = |error: Refused| with_advice(error, NOTHING_IMPORTED);
    if is_tenant(args, prefix, &target).map_err(untouched)? {
        target.tenant = Some(Key::from(prefix));
        source.omit_other_leases();
    }

    target.accounts = read_accounts(args, source, &target).map_err(untouched)?;
    let floor = version_floor(args, source, &target);
    warn_if_age_is_unknown(args, source);
    check_protection(args, source, &target).map_err(untouched)?;
    if args.dry_run {
        return dry_run(args, source, &mut target, floor).map_err(untouched);
    }

    target.begin(floor, true).map_err(untouched)?;
    let survey = Survey::take(args, source, &target).map_err(untouched)?;
    target.check_leases(floor, &survey.leases).map_err(untouched)?;

    let changes = if target.tenant.is_some() { None } else { summarize_history(source, prefix) };

    let fenced = if target.tenant.is_some() { "the prefix" } else { "data" };
    let incomplete = format!("the cluster refuses requests for {fenced} {INCOMPLETE}");
    let interrupted = format!("the import was interrupted\n{incomplete}");
    on_interrupt(move || interrupted);
    target.begin(floor, false).map_err(|error| {
        let is_refused = error.is(ErrorCode::Unsatisfiable);
        with_advice(error, if is_refused { NOTHING_IMPORTED } else { incomplete.as_str() })
    })?;
    let outcome = copy(source, &target, changes).map_err(|error| {
        // The gateway's refusal says what has become of the import.
        if error.is(ErrorCode::Unsatisfiable) { error } else { with_advice(error, &incomplete) }
    })?;
    report(args, &survey, &target, Some(outcome));
    Ok(())
}

/// Returns true if the prefix is imported beside other keys. Without `--tenant`, that is so only if the cluster cannot take
/// a whole etcd, because that keeps the revisions.
fn is_tenant(args: &ImportArgs, prefix: &[u8], target: &Target<'_>) -> Result<bool, Refused> {
    if prefix.is_empty() || args.tenant {
        return Ok(args.tenant);
    }
    match target.send("/v1/import", &target.dry_run(Version::ZERO)) {
        Ok(_) => Ok(false),
        Err(error) if error.is(ErrorCode::Unsatisfiable) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the version above which the cluster continues.
fn version_floor(args: &ImportArgs, source: &dyn Source, target: &Target<'_>) -> Version {
    let revision = version(source.revision());

    // Raising the version pauses the other tenants. The gateway's own margin suffices for an etcd, which is slower than
    // any cluster's versions, and seldom needs that.
    let bound = if target.tenant.is_some() && source.producer() == Producer::Etcd {
        revision
    } else {
        versions::upper_bound(revision, source.producer(), Runtime::real().unix_ms())
    };
    bound.max(args.min_version.unwrap_or_default())
}

fn warn_if_age_is_unknown(args: &ImportArgs, source: &dyn Source) {
    let doubt = versions::doubt(source.producer(), Runtime::real().unix_ms());
    if let Some(doubt) = doubt.filter(|_| args.min_version.is_none()) {
        note!(
            "plinth: warning: {doubt}; if its cluster ran on for longer, pass the highest version that clients may have \
             seen as --min-version, or restart them"
        );
    }
}

/// Returns etcd's users and roles, unless it has none, denies them, or they are not wanted.
fn read_accounts(
    args: &ImportArgs,
    source: &mut dyn Source,
    target: &Target<'_>,
) -> Result<Option<ImportedAccounts>, Refused> {
    if args.no_users {
        return Ok(None);
    }
    let accounts = source.accounts().map_err(|error| {
        let message = format!("cannot read etcd's users: {error}\n{NO_USERS}");
        error.reworded(message)
    })?;
    let Some(accounts) = accounts else {
        target.omit_accounts()?;
        return Ok(None);
    };

    let (mut accounts, mut warnings) = imported_accounts(accounts);
    if let Some(prefix) = &target.tenant {
        let shared = accounts.retain_tenant(prefix);
        check_tenant_roles(prefix, &accounts.roles).map_err(|why| Refused::new(FAILURE, why))?;
        if !shared.is_empty() {
            let names: Vec<&str> =
                shared.iter().take(LISTED_OBSTACLES).map(UserName::as_str).collect();
            warnings.push(format!(
                "leaving out {} with access to other keys too: {}",
                counted(shared.len() as u64, "user"),
                names.join(", ")
            ));
        }
    }
    for warning in warnings {
        note!("plinth: warning: {warning}");
    }
    Ok((accounts != ImportedAccounts::default()).then_some(accounts))
}

/// Refuses to open the keys of a protected etcd to everybody, as one that requires only certificates would be, unless
/// `--no-users` asks for that. Its clients keep working in an open cluster, so nobody would notice.
fn check_protection(
    args: &ImportArgs,
    source: &dyn Source,
    target: &Target<'_>,
) -> Result<(), Refused> {
    let is_enabled = target.accounts.as_ref().is_some_and(|it| it.enabled);
    if !source.is_protected() || is_enabled || !target.is_open()? {
        return Ok(());
    }

    let danger = "etcd requires credentials, but this cluster does not: the keys would be open to anyone who reaches a gateway";
    if args.no_users {
        note!("plinth: warning: {danger}");
        return Ok(());
    }
    let hint = "hint: first run `plinth users add`, or start the nodes with --etcd-client-ca; or accept that with --no-users";
    Err(Refused::new(FAILURE, format!("{danger}\n{hint}")))
}

/// Checks etcd's data even if the cluster is not ready for it, and then fails with the obstacles of both.
fn dry_run(
    args: &ImportArgs,
    source: &mut dyn Source,
    target: &mut Target<'_>,
    floor: Version,
) -> Result<(), Refused> {
    let obstacles = match target.begin(floor, true) {
        Ok(()) => None,
        // The gateway gives one line for each obstacle.
        Err(error) if error.is(ErrorCode::Unsatisfiable) => {
            Some(error.message.replace('\n', "\nerror: "))
        }
        Err(error) => return Err(error),
    };
    let surveyed = Survey::take(args, source, target).and_then(|survey| {
        if obstacles.is_none() {
            target.check_leases(floor, &survey.leases)?;
        }
        report(args, &survey, target, None);
        Ok(())
    });
    let Some(obstacles) = obstacles else { return surveyed };
    let message = match surveyed {
        Ok(()) => format!("{obstacles}\netcd's data fits, but the cluster is not ready for it"),
        Err(error) => format!("{obstacles}\nerror: {}", error.message),
    };
    Err(Refused::new(FAILURE, message))
}

fn with_advice(error: Refused, advice: &str) -> Refused {
    let message = format!("{error}\n{advice}");
    error.reworded(message)
}

/// The contents of etcd at the revision that is imported.
struct Survey {
    revision: i64,
    totals: Totals,
    /// The ids of the leases.
    leases: Vec<i64>,
}

impl Survey {
    /// Reads everything, and fails if Plinth cannot hold some of it, or if `--prefix` selects nothing or another tenant.
    fn take(
        args: &ImportArgs,
        source: &mut dyn Source,
        target: &Target<'_>,
    ) -> Result<Survey, Refused> {
        let (mut totals, mut leases) = (Totals::default(), Vec::new());
        let (mut listed, mut obstacles) = (Vec::new(), 0);
        let mut note = |obstacle: String| {
            obstacles += 1;
            if listed.len() < LISTED_OBSTACLES {
                listed.push(obstacle);
            }
        };

        let (mut progress, revision) = (Progress::new(true), version(source.revision()));
        source.keys(&mut |(pair, percent)| {
            count(&mut totals, &pair);
            let imported = imported_key(pair);
            if let Some(prefix) = &target.tenant {
                check_tenant_key(prefix, &imported.key)
                    .map_err(|why| Refused::new(FAILURE, why))?;
            }
            check_imported_key(&imported, revision).unwrap_or_else(&mut note);
            progress.show(Some(percent), || format!("checked {totals}"));
            Ok(())
        })?;

        // A mistyped prefix must not replace an interrupted import with an empty cluster that is served.
        if totals.keys == 0 && args.prefix.is_some() {
            let message = "--prefix selects none of etcd's keys; correct it, or leave it out";
            return Err(Refused::new(FAILURE, message.to_owned()));
        }

        source.leases(&mut |SourceLease { id, ttl, .. }| {
            leases.push(id);
            if ttl.unsigned_abs() > Ttl::LONGEST {
                note(format!(
                    "lease {id:016x} has a TTL of {ttl} s, but the limit is {}",
                    Ttl::LONGEST
                ));
            }
            Ok(())
        })?;

        if obstacles == 0 {
            return Ok(Survey { revision: source.revision(), totals, leases });
        }
        let (listed, number) = (listed.join("\nerror: "), counted(obstacles, "item"));
        let advice = "change or delete them in etcd, or select other keys with --prefix";
        Err(Refused::new(FAILURE, format!("{listed}\nPlinth cannot hold {number}; {advice}")))
    }
}

fn count(totals: &mut Totals, pair: &KeyValue) {
    totals.keys += 1;
    totals.bytes += (pair.key.len() + pair.value.len()) as u64;
}

#[derive(Clone, Copy)]
struct Outcome {
    /// The cluster's first revision that is not compacted.
    version: Version,
    /// True if clients have written to etcd since the imported revision.
    is_outdated: bool,
}

/// Returns the summary by which etcd's quiet watches continue. The keys matter more, so an unreadable history is only a warning.
fn summarize_history(source: &mut dyn Source, prefix: &[u8]) -> Option<EtcdChanges> {
    let imported = source.revision();
    let mut changes = EtcdChanges::at(Key::from(prefix), version(imported));
    let history = source.history(&mut |change| {
        if change.revision <= imported {
            changes.add(&Key(change.key), version(change.revision), change.is_deletion);
        }
    });

    match history {
        Ok(None) => return None,
        // Behind a load balancer, the snapshot can come from a member that lags.
        Ok(Some(revisions)) if !revisions.contains(&imported) => {}
        Ok(Some(revisions)) => changes.since = version(*revisions.start()),
        Err(error) => note!(
            "plinth: warning: watches of ranges will end as compacted, because etcd's history is unknown: {error}"
        ),
    }
    Some(changes)
}

fn copy(
    source: &mut dyn Source,
    target: &Target<'_>,
    changes: Option<EtcdChanges>,
) -> Result<Outcome, Refused> {
    copy_keys(source, target)?;

    // This may take long, so it precedes the leases, whose time runs from their commit on.
    let is_outdated = source.has_changed()?;

    let mut leases = Vec::new();
    source.leases(&mut |lease| {
        leases.push(imported_lease(lease));
        if leases.len() == BATCH_LEASES {
            target.write(Vec::new(), std::mem::take(&mut leases))?;
        }
        Ok(())
    })?;
    target.write(Vec::new(), leases)?;

    // The margin of the first floor covers what etcd has written since, so this seldom needs another recovery.
    let latest = version(source.latest_revision()?);
    Ok(Outcome { version: target.finish(latest, changes)?, is_outdated })
}

/// Sends the keys in concurrent batches. Their order does not matter, because each key occurs once.
fn copy_keys(source: &mut dyn Source, target: &Target<'_>) -> Result<(), Refused> {
    // A tenant's batches conflict with each other, and must leave time for the other tenants' commits.
    let limit = if target.tenant.is_some() { 1 } else { BATCHES_IN_FLIGHT };
    let mut progress = Progress::new(true);
    let (mut keys, mut bytes, mut totals) = (Vec::new(), 0, Totals::default());

    std::thread::scope(|scope| {
        let mut in_flight = VecDeque::new();
        source.keys(&mut |(pair, percent)| {
            count(&mut totals, &pair);
            bytes += pair.key.len() + pair.value.len();
            keys.push(imported_key(pair));
            if keys.len() < BATCH_LIMIT && bytes < BATCH_BYTES {
                return Ok(());
            }

            let batch = std::mem::take(&mut keys);
            bytes = 0;
            if in_flight.len() >= limit
                && let Some(oldest) = in_flight.pop_front()
            {
                join::<Result<(), Refused>>(oldest)?;
            }
            in_flight.push_back(scope.spawn(move || target.write(batch, Vec::new())));
            progress.show(Some(percent), || format!("imported {totals}"));
            Ok(())
        })?;
        in_flight.into_iter().try_for_each(join)
    })?;
    target.write(keys, Vec::new())
}

/// A lease that has ended since the imported revision gets the shortest TTL, so that its keys go as they did in etcd.
fn imported_lease(SourceLease { id, ttl, remaining }: SourceLease) -> ImportedLease {
    let seconds = |number| u64::try_from(number).ok().and_then(Ttl::new).unwrap_or(Ttl::SHORTEST);
    ImportedLease { id, ttl: seconds(ttl), remaining: seconds(remaining.min(ttl)) }
}

fn report(args: &ImportArgs, survey: &Survey, target: &Target<'_>, outcome: Option<Outcome>) {
    let Survey { revision, totals, .. } = *survey;
    let leases = survey.leases.len() as u64;
    let accounts = target.installed();
    let is_tenant = target.tenant.is_some();
    let is_outdated = outcome.is_some_and(|it| it.is_outdated);
    if is_outdated {
        note!(
            "plinth: warning: clients wrote to etcd after revision {revision}, and the cluster lacks those writes; \
             stop the clients before the final import"
        );
    }

    let (users, roles) =
        accounts.map_or((0, 0), |it| (it.users.len() as u64, it.roles.len() as u64));
    let enables = !is_tenant && accounts.is_some_and(|it| it.enabled);
    if args.common.ask.json {
        return say(&json!({
            "keys": totals.keys,
            "bytes": totals.bytes,
            "leases": leases,
            "users": users,
            "roles": roles,
            "enables_authentication": enables,
            "revision": version(revision),
            "version": outcome.map(|it| it.version),
            "outdated": is_outdated,
            "tenant": is_tenant,
            "dry_run": args.dry_run,
        }));
    }
    let contents = format!("{totals} and {} at revision {revision}", counted(leases, "lease"));
    say(&match outcome {
        Some(_) if is_tenant => format!("imported {contents} as a tenant"),
        None if is_tenant => format!("would import {contents} as a tenant"),
        Some(it) => format!("imported {contents}; new revisions are above {}", it.version),
        None => format!("would import {contents}"),
    });

    if accounts.is_some() {
        let verb = if outcome.is_some() { "imported" } else { "would import" };
        let switch =
            if enables { "with authentication on" } else { "without switching authentication on" };
        say(&format!("{verb} {} and {}, {switch}", counted(users, "user"), counted(roles, "role")));
    }
}

/// One import into the cluster.
struct Target<'a> {
    pool: GatewayPool<'a>,
    id: String,
    /// The prefix, if it is imported beside other keys.
    tenant: Option<Key>,
    accounts: Option<ImportedAccounts>,
    /// The cluster's latest response about `accounts`.
    outcome: Option<AccountsOutcome>,
}

impl Target<'_> {
    /// Returns true if callers without credentials may use any keys.
    fn is_open(&self) -> Result<bool, Refused> {
        let listed: Users = self.pool.send("/v1/users", &Sent::Nothing)?.read()?;
        let serves_anonymous =
            listed.users.iter().any(|it| it.name.as_str() == ANONYMOUS && !it.grants.is_empty());
        Ok(listed.is_open() || serves_anonymous)
    }

    /// Warns that the import continues without the users of an etcd that checks them. Fails instead if the keys would be
    /// open here.
    fn omit_accounts(&self) -> Result<(), Refused> {
        let reason = "only etcd's role root may read them";
        if self.is_open()? {
            let message = format!(
                "cannot import etcd's users, because {reason}; without them, the keys would be open to anyone\n\
                 hint: first close the cluster with `plinth users add`, or accept that with --no-users"
            );
            return Err(Refused::new(FAILURE, message));
        }

        note!(
            "plinth: warning: etcd's users and roles are NOT imported, and its passwords will not work, because \
             {reason}\n{NO_USERS}, without this warning"
        );
        Ok(())
    }

    /// Returns etcd's users and roles, unless the cluster leaves them out.
    fn installed(&self) -> Option<&ImportedAccounts> {
        self.accounts.as_ref().filter(|_| self.outcome.as_ref().is_none_or(|it| it.installed))
    }

    /// Returns a request that only checks the cluster's keys and backup.
    fn dry_run(&self, revision: Version) -> BeginImport {
        BeginImport {
            id: self.id.clone(),
            revision,
            dry_run: true,
            accounts: None,
            prefix: self.tenant.clone(),
            leases: Vec::new(),
        }
    }

    /// Fails if another tenant has one of these leases.
    fn check_leases(&self, revision: Version, ids: &[i64]) -> Result<(), Refused> {
        if self.tenant.is_none() {
            return Ok(());
        }
        for ids in ids.chunks(BATCH_LIMIT) {
            self.send(
                "/v1/import",
                &BeginImport { leases: ids.to_vec(), ..self.dry_run(revision) },
            )?;
        }
        Ok(())
    }

    /// Also prints the warnings about users that an earlier call has not.
    fn begin(&mut self, revision: Version, dry_run: bool) -> Result<(), Refused> {
        let request =
            BeginImport { dry_run, accounts: self.accounts.clone(), ..self.dry_run(revision) };
        let step = self.send("/v1/import", &request)?;

        let printed = self.outcome.take().unwrap_or_default().warnings;
        for warning in step.accounts.iter().flat_map(|it| &it.warnings) {
            if !printed.contains(warning) {
                note!("plinth: warning: {warning}");
            }
        }
        self.outcome = step.accounts;
        Ok(())
    }

    fn write(&self, keys: Vec<ImportedKey>, leases: Vec<ImportedLease>) -> Result<(), Refused> {
        self.send("/v1/import/batch", &ImportBatch { id: self.id.clone(), keys, leases }).map(drop)
    }

    fn finish(&self, revision: Version, changes: Option<EtcdChanges>) -> Result<Version, Refused> {
        let request = FinishImport { id: self.id.clone(), revision, changes };
        Ok(self.send("/v1/import/finish", &request)?.version)
    }

    fn send(&self, path: &str, request: &impl Serialize) -> Result<ImportStep, Refused> {
        self.pool.send(path, &Sent::Named(&json!(request)))?.read()
    }
}
