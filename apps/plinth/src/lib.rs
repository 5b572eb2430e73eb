//! The commands of the executable. They start services through `plinth_node`.
//!
//! Each module uses only those below it:
//!
//! | module | contents |
//! |---|---|
//! | `cli` | the list of commands, and the parsing of a command line |
//! | `commands` | one module for each command, with its flags, requests and output |
//! | `launch` | the start of services, and of a cluster on this machine |
//! | `shared` | the requests, arguments and errors that several commands have in common |
//! | `connection` | the way to a running cluster or to a backup |
//! | `flags` | the flags and parsers that several commands have in common |
//! | `files` | a cluster's directory, secrets and certificates |
//! | `signals` | termination signals |
//! | `output` | streams, tables, errors and exit statuses |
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

use clap::CommandFactory as _;
use plinth_types::ServiceKind;

use cli::{Cli, Command, parsing};
use commands::{
    add, backup, bench, certs, check, compare, config, delete, demote, dev, down, drill, du,
    events, export, follow, get, health, import, init, jaeger, layout, lease, list, lock, man,
    members, node, nodes, promote, put, read_only, recover, restore, services, shards, shell, slow,
    status, top, transaction, up, users, version, watch,
};
use launch::process;
pub use launch::process::MakeDisk;
use shared::stop::end;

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
        Command::Down(args) => down::down(args),
        Command::Dev(args) => dev::dev(disk, args),
        Command::Node(args) => node::node(disk, args, parsing::parse_worker),
        Command::Foreman(args) => node::foreman(disk, args),
        Command::Coordinator(args) => services::run(disk, ServiceKind::Coordinator, args),
        Command::Director(args) => services::run(disk, ServiceKind::Director, args),
        Command::Sequencer(args) => services::run(disk, ServiceKind::Sequencer, args),
        Command::CommitProxy(args) => services::run(disk, ServiceKind::CommitProxy, args),
        Command::Resolver(args) => services::run(disk, ServiceKind::Resolver, args),
        Command::Log(args) => services::run(disk, ServiceKind::Log, args),
        Command::Storage(args) => services::run(disk, ServiceKind::Storage, args),
        Command::Gateway(args) => services::run_gateway(disk, args),
        Command::Jaeger(args) => jaeger::run(args),
        Command::Init(args) => init::init(&*process::disk_for_files(disk), args),
        Command::Certs(args) => certs::certs(args),
        Command::Health(args) => health::health(args),
        Command::Status(args) => status::status(args),
        Command::Slow(args) => end(slow::slow(args)),
        Command::Top(args) => end(top::top(args)),
        Command::Du(args) => end(du::du(args)),
        Command::Events(args) => end(events::events(args)),
        Command::Check(args) => check::check(args),
        Command::Config(args) => config::config(args),
        Command::Layout(args) => layout::layout(args),
        Command::Nodes(args) => nodes::nodes(args),
        Command::Members(args) => members::members(args),
        Command::Shards(args) => shards::shards(args),
        Command::Recover(args) => recover::recover(args),
        Command::Backup(args) => backup::backup(args),
        Command::Restore(args) => restore::restore(args),
        Command::Promote(args) => promote::promote(args),
        Command::Demote(args) => demote::demote(args),
        Command::ReadOnly(args) => end(read_only::read_only(args)),
        Command::Users(args) => users::users(args),
        Command::Bench(args) => bench::bench(args),
        Command::Put(args) => end(put::put(args)),
        Command::Get(args) => end(get::get(args)),
        Command::Delete(args) => end(delete::delete(args)),
        Command::List(args) => end(list::list(args)),
        Command::Watch(args) => end(watch::watch(args)),
        Command::Add(args) => end(add::add(args)),
        Command::Transaction(args) => end(transaction::transaction(args)),
        Command::Lease(args) => end(lease::lease(args)),
        Command::Lock(args) => lock::lock(args),
        Command::Export(args) => end(export::export(args)),
        Command::Import(args) => end(import::import(args)),
        Command::Compare(args) => end(compare::compare(args)),
        Command::Follow(args) => end(follow::follow(args)),
        Command::Shell(args) => shell::shell(args),
        Command::Completions(args) => man::completions(Cli::command(), args),
        Command::Man => man::page(Cli::command()),
        Command::Version => version::print(),
        Command::Drill(args) => drill::drill(args),
    }
}
