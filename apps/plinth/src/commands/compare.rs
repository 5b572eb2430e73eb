//! `plinth compare`: names the differences between a running etcd and the cluster.
//!
//! Keys are compared page by page, each at one revision. Leases and users have no revisions, so they are compared as they are at
//! present, and a cluster that follows etcd gets some time to catch up with them.

mod keys;
mod leases;
mod report;
mod stores;

use std::ffi::OsString;

use clap::Args;
use plinth_api::import::comparison::{AccountsQuery, ComparedAccounts};
use plinth_follow::translate::imported_accounts;
use plinth_types::Key;

use self::keys::KeyComparison;
use self::report::Report;
use self::stores::{CatchUp, Stores};
use super::import::flags::EtcdSourceArgs;
use crate::connection::request::Refused;
use crate::flags::{ESCAPED_HELP, KeyArgs};
use crate::shared::arguments::bytes_of;
use crate::shared::stop::Stop;

/// The flags of `plinth compare`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("escaped", |flag| flag.help(ESCAPED_HELP)),
    mut_arg("from_etcd", |flag| flag.required(true)),
    after_help = "A cluster that follows etcd is compared at the revisions that it has reached, and any other with etcd's latest keys. Exits with 0 if both are equal, with 4 if they differ, and with 5 if a part could not be compared."
)]
pub struct CompareArgs {
    /// The cluster and credentials
    #[command(flatten)]
    pub common: KeyArgs,
    /// Compare only the keys with this prefix, and their leases
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Compare with etcd's keys at this revision, such as the one that the import printed
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Leave out users and roles, for which a snapshot of etcd is downloaded
    #[arg(long)]
    pub no_users: bool,
    /// Name at most this many differences; the others are only counted
    #[arg(long, value_name = "NUMBER", default_value_t = 100)]
    pub limit: usize,
    /// The share of the time in which etcd works on a request of this command
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub load: u32,
    /// The etcd to compare with
    #[command(flatten)]
    pub etcd: EtcdSourceArgs,
}

pub(crate) fn compare(args: &CompareArgs) -> Result<(), Stop> {
    let prefix = match &args.prefix {
        Some(prefix) => Key::from(bytes_of(prefix, &args.common)?),
        None => Key::default(),
    };
    let mut stores = Stores::connect(&args.common.ask, &args.etcd, &prefix, args.load)?;
    let mut report = Report::new(args.limit);

    let keys = KeyComparison::new(&prefix, args.revision).run(&mut stores, &mut report)?;
    let selection = if prefix.as_bytes().is_empty() { None } else { Some(&keys.leases) };
    leases::compare(&mut stores, selection, keys.is_following, &mut report)?;
    if !args.no_users {
        let tenant = keys.is_tenant.then_some(&prefix);
        compare_accounts(&mut stores, tenant, keys.is_following, &mut report)?;
    }
    report.conclude(args.common.ask.json)
}

fn compare_accounts(
    stores: &mut Stores<'_>,
    tenant: Option<&Key>,
    is_following: bool,
    report: &mut Report,
) -> Result<(), Refused> {
    let Some(accounts) = stores.etcd(|etcd| etcd.accounts())? else {
        report.add_gap("only etcd's role root may read its users; use it, or add --no-users");
        return Ok(());
    };
    let (mut accounts, omissions) = imported_accounts(accounts);
    for omission in omissions {
        report.add_gap(&omission);
    }
    if let Some(prefix) = tenant {
        accounts.retain_tenant(prefix);
    }
    report.compared.users = accounts.users.len() as u64;
    report.compared.roles = accounts.roles.len() as u64;

    let query = AccountsQuery { accounts, is_tenant: tenant.is_some() };
    let catch_up = CatchUp::begin(is_following);
    loop {
        let ComparedAccounts { differences } = stores.cluster("accounts", &query)?;
        if differences.is_empty() || !catch_up.wait() {
            report.extend(differences);
            return Ok(());
        }
    }
}
