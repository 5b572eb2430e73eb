//! The executable as a library: the roster of services, the ways to run them (a process each, or
//! tasks of one), and the operator's commands. The only crate that sees all services.
//!
//! It knows no storage engine: the executable brings one, under the feature `rocksdb`. A crate that
//! needs the roster alone, as the simulation does, builds without it and without a C++ compiler.

mod bench;
mod certificates;
mod check;
pub mod cli;
pub mod cluster_file;
mod data_dir;
mod dev;
mod drill;
mod endpoints;
mod escapes;
pub mod in_process;
mod init;
mod issuers;
pub mod jaeger;
mod jwks;
mod keys;
pub mod launch;
pub mod limits;
mod manual;
mod node;
mod one_process;
mod operator;
mod overview;
mod ports;
mod process;
mod recover;
mod request;
pub mod roster;
mod shell;
mod summary;
pub mod up;
mod users;
mod version;
mod watch;

use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser as _;
use plinth_runtime::Runtime;
use plinth_store::Disk;
use plinth_types::ServiceKind;

use cli::{Cli, Command, JaegerArgs};

/// Makes the disk that services keep their data on.
pub type MakeDisk = fn() -> Arc<dyn Disk>;

/// Reads the command line and does what it says.
#[must_use]
pub fn main(disk: MakeDisk) -> ExitCode {
    process::allow_open_files();
    match &Cli::parse().command {
        Command::Up(args) => up::up(args),
        Command::Down(args) => up::down(args),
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
        Command::Gateway(args) => process::run(disk, ServiceKind::Gateway, args),
        Command::Jaeger(args) => run_jaeger(args),
        Command::Init(args) => init::init(args),
        Command::Certs(args) => certificates::certs(args),
        Command::Health(args) => operator::health(args),
        Command::Status(args) => overview::status(args),
        Command::Check(args) => check::check(args),
        Command::Config(args) => match &args.action {
            None => operator::ask(&args.ask, "/v1/config", None),
            Some(cli::ConfigAction::Set(set)) => operator::set(&args.ask, set),
            Some(cli::ConfigAction::Raise(raise)) => operator::raise(&args.ask, raise),
        },
        Command::Layout(args) => operator::ask(args, "/v1/layout", Some(summary::layout)),
        Command::Nodes(args) => match &args.action {
            None => operator::ask(&args.ask, "/v1/nodes", Some(summary::nodes)),
            Some(action) => operator::order(&args.ask, action),
        },
        Command::Members(args) => match &args.action {
            None => operator::ask(&args.ask, "/v1/members", Some(summary::members)),
            Some(action) => operator::order_member(&args.ask, action),
        },
        Command::Recover(args) => recover::recover(args),
        Command::Users(args) => users::users(args),
        Command::Bench(args) => bench::bench(args),
        Command::Put(args) => keys::end(keys::put(args)),
        Command::Get(args) => keys::end(keys::get(args)),
        Command::Delete(args) => keys::end(keys::delete(args)),
        Command::List(args) => keys::end(keys::list(args)),
        Command::Watch(args) => keys::end(watch::watch(args)),
        Command::Add(args) => keys::end(keys::add(args)),
        Command::Transaction(args) => keys::end(keys::transaction(args)),
        Command::Shell(args) => shell::shell(args),
        Command::Completions(args) => manual::completions(args),
        Command::Man => manual::page(),
        Command::Version => version::print(),
        Command::Drill(args) => drill::drill(args),
    }
}

fn run_jaeger(args: &JaegerArgs) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return process::failure(&error.into()),
    };
    runtime.block_on(async {
        let (stop, mut stopped) = tokio::sync::watch::channel(false);
        if let Err(error) = process::stop_on_signals(stop) {
            return process::failure(&error.into());
        }
        let jaeger = match jaeger::serve(&Runtime::real(), &args.bind, None).await {
            Ok(jaeger) => jaeger,
            Err(error) => {
                let error = anyhow::anyhow!("--bind {}: {error}", args.bind);
                return process::usage(&error);
            }
        };
        eprintln!("plinth: traces are taken and shown at {}", jaeger.url());
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => ExitCode::SUCCESS,
            failure = jaeger.failed() => process::failure(&failure.into()),
        }
    })
}
