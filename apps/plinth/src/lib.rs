//! The commands of the executable. They start services through `plinth_node`.
//!
//! `client`, `operator` and `launch` hold the commands. They build on `connection`, `cli`, `files` and `output`, each of
//! which uses only the modules after it.
//!
//! The library knows no storage engine: the executable brings one, under the feature `rocksdb`.

// These macros panic if the output is full or closed. Use `output::say` and `output::note!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod cli;
mod commands;
mod connection;
mod files;
mod flags;
mod launch;
mod output;
mod shared;
mod signals;

use std::process::ExitCode;

use plinth_api::coordinator::CONFIG;
use plinth_types::ServiceKind;

use cli::{Command, parsing};
use commands::config::{self, parameters};
use commands::nodes::flags::{ConfigAction, MembersAction, NodesAction};
use commands::up::{self, detach};
use commands::{
    backup, bench, certs, check, dev, drill, du, events, export, import, init, jaeger, lease, list,
    lock, man, node, nodes, promote, recover, restore, shards, shell, status, top, users, version,
    watch,
};
use launch::process;
pub use launch::process::MakeDisk;
use shared::stop::end;
use shared::{document, keys, transaction};

/// Reads the command line and does what it says.
pub fn main(disk: MakeDisk) -> ExitCode {
    let command = parsing::parse().command;
    // The command that runs under a lock inherits the limit, and should get the one that its user has set.
    if !matches!(command, Command::Lock(_)) {
        process::allow_open_files();
    }
    let status = run(disk, &command);
    if status == ExitCode::SUCCESS && output::has_failed() {
        return ExitCode::from(output::FAILURE);
    }
    status
}

fn run(disk: MakeDisk, command: &Command) -> ExitCode {
    match command {
        Command::Up(args) => up::up(&*process::disk_for_files(disk), args),
        Command::Down(args) => detach::down(args),
        Command::Dev(args) => dev::dev(disk, args),
        Command::Node(args) => node::node(disk, args),
        Command::Foreman(args) => node::foreman(disk, args),
        Command::Coordinator(args) => process::run(disk, ServiceKind::Coordinator, args),
        Command::Director(args) => process::run(disk, ServiceKind::Director, args),
        Command::Sequencer(args) => process::run(disk, ServiceKind::Sequencer, args),
        Command::CommitProxy(args) => process::run(disk, ServiceKind::CommitProxy, args),
        Command::Resolver(args) => process::run(disk, ServiceKind::Resolver, args),
        Command::Log(args) => process::run(disk, ServiceKind::Log, args),
        Command::Storage(args) => process::run(disk, ServiceKind::Storage, args),
        Command::Gateway(args) => process::run_gateway(disk, args),
        Command::Jaeger(args) => jaeger::run(args),
        Command::Init(args) => init::init(&*process::disk_for_files(disk), args),
        Command::Certs(args) => certs::certs(args),
        Command::Health(args) => config::health(args),
        Command::Status(args) => status::status(args),
        Command::Slow(args) => end(top::slow(args)),
        Command::Top(args) => end(top::top(args)),
        Command::Du(args) => end(du::du(args)),
        Command::Events(args) => end(events::events(args)),
        Command::Check(args) => check::check(args),
        Command::Config(args) => match &args.action {
            None => document::show(&args.ask, CONFIG.path, parameters::with_defaults),
            Some(ConfigAction::Get { name }) => parameters::get(&args.ask, name.as_deref()),
            Some(ConfigAction::Set(set)) => config::set(&args.ask, set),
            Some(ConfigAction::Raise(raise)) => config::raise(&args.ask, raise),
        },
        Command::Layout(args) => document::show(args, "/v1/layout", nodes::layout),
        Command::Nodes(args) => {
            config::order(&args.ask, args.action.as_ref().unwrap_or(&NodesAction::List))
        }
        Command::Members(args) => {
            let action = args.action.as_ref().unwrap_or(&MembersAction::List);
            config::order_member(&args.ask, action)
        }
        Command::Shards(args) => shards::shards(args),
        Command::Recover(args) => recover::recover(args),
        Command::Backup(args) => backup::backup(args),
        Command::Restore(args) => restore::restore(args),
        Command::Promote(args) => promote::promote(args),
        Command::Demote(args) => promote::demote(args),
        Command::Users(args) => users::users(args),
        Command::Bench(args) => bench::bench(args),
        Command::Put(args) => end(keys::put(args)),
        Command::Get(args) if args.prefix => end(list::list(&args.as_list())),
        Command::Get(args) => end(keys::get(args)),
        Command::Delete(args) => end(keys::delete(args)),
        Command::List(args) => end(list::list(args)),
        Command::Watch(args) => end(watch::watch(args)),
        Command::Add(args) => end(keys::add(args)),
        Command::Transaction(args) => end(transaction::transaction(args)),
        Command::Lease(args) => end(lease::lease(args)),
        Command::Lock(args) => lock::lock(args),
        Command::Export(args) => end(export::export(args)),
        Command::Import(args) => end(import::import(args)),
        Command::Shell(args) => shell::shell(args),
        Command::Completions(args) => man::completions(args),
        Command::Man => man::page(),
        Command::Version => version::print(),
        Command::Drill(args) => drill::drill(args),
    }
}
