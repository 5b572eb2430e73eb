//! Runs simulated histories of the whole cluster: one seed, or a campaign of many.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use plinth_test_simulation::campaign::{self, Campaign, Focus, Outcome, Summary};
use plinth_test_simulation::record::{self, Heading, Record, SeedDraw};
use plinth_test_simulation::scale::{self, Size};
use plinth_test_simulation::{Scenario, Setup, log_if_asked, parse_point, run};

/// A simulation allocates more than it does anything else, and this one does that faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// This executable as it was started, even if another build has taken its place since.
const SELF: &str = "/proc/self/exe";
/// The processor time that a seed may use. It normally needs seconds.
const PATIENCE: Duration = Duration::from_secs(300);
/// The real time that a seed may take, even at a low priority on a busy machine.
const LONGEST_RUN: Duration = Duration::from_secs(3_600);

/// Runs simulated histories of the whole cluster.
#[derive(Debug, Parser)]
#[command(name = "simulate")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// One seed, in this process. `PLINTH_SIMULATION_LOG=info` shows what the services say.
    Seed {
        /// The seed.
        seed: u64,
        /// A deliberate fault: its point, or `point=N` to have it fire one time in N. `point@service` is
        /// at that service alone.
        #[arg(long)]
        control: Vec<String>,
        /// A kind of what befalls the cluster, such as `power loss`; the only one, and others named so.
        #[arg(long)]
        fault: Vec<String>,
        /// Run the script `tests/simulation/scenarios/NAME.txt` instead of random workloads and faults.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["fault", "cluster", "change_parameters", "overtaking_ms"])]
        scenario: Option<String>,
        /// From this simulated millisecond on, for a while, messages overtake others.
        #[arg(long)]
        overtaking_ms: Option<u64>,
        /// Print this many of the last events, to compare two runs.
        #[arg(long, default_value_t = 0)]
        events: usize,
        #[command(flatten)]
        focus: Focus,
    },
    /// What a cluster of a size costs, as a line of JSON.
    Cost {
        /// The size.
        #[command(flatten)]
        size: Size,
        /// The seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// The reads and writes per second of a cluster whose processors are the limit, as a line of JSON.
    Throughput {
        #[command(flatten)]
        size: Size,
        #[command(flatten)]
        load: scale::Load,
    },
    /// What clusters of many sizes cost, as tables in Markdown.
    Scale,
    /// Many seeds, each in a process of its own.
    Campaign {
        /// How many.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// The first seed. The default is random, or that of an interrupted campaign with the same record.
        #[arg(long)]
        first: Option<u64>,
        /// A deliberate fault, as above.
        #[arg(long)]
        control: Vec<String>,
        /// A kind of what befalls the cluster, as above.
        #[arg(long)]
        fault: Vec<String>,
        /// How many processes at a time; as many as there are processors unless said.
        #[arg(long)]
        jobs: Option<usize>,
        /// Where to note which seeds were run, and what came of them: a file with an ending, or a
        /// directory, in which each build has a file. Seeds that are noted there by an earlier
        /// campaign of the same build and the same faults are not run again.
        #[arg(long)]
        record: Option<PathBuf>,
        #[command(flatten)]
        focus: Focus,
    },
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Seed { seed, control, scenario: Some(name), events, .. } => Scenario::load(&name)
            .and_then(|it| {
                one(seed, &control, Setup { kept_events: events, ..Setup::directed(it) })
            }),
        Command::Seed { seed, control, fault, scenario: None, overtaking_ms, events, focus } => {
            let overtaking = overtaking_ms.map(Duration::from_millis);
            // What is named at all is all that is to be.
            let is_free = control.is_empty() && fault.is_empty() && !focus.change_parameters;
            let mut setup = match focus.variant {
                Some(variant) => variant.setup(seed),
                None if focus.standby.is_some() => {
                    Setup { standby: focus.standby, ..Setup::default() }
                }
                None if focus.lose_node => Setup::losing_a_node(),
                None if focus.drain_nodes => Setup::draining_nodes(),
                None if focus.change_shards => Setup::changing_shards(seed / 4),
                None if focus.change_members => Setup::changing_members(),
                None if is_free => Setup::of(seed),
                None => Setup::default(),
            };
            setup.changes_parameters =
                focus.change_parameters.then_some(true).or(setup.changes_parameters);
            let faults = if fault.is_empty() { setup.faults } else { fault };
            let setup = Setup { faults, overtaking, kept_events: events, ..setup };
            one(seed, &control, setup)
        }
        Command::Cost { size, seed } => cost(seed, &size),
        Command::Throughput { size, load } => throughput(&size, load),
        Command::Scale => {
            scale::print_tables(Path::new(SELF), &mut std::io::stdout()).map(|()| true)
        }
        Command::Campaign { seeds, first, control, fault, jobs, record, focus } => {
            let mut campaign =
                Campaign { controls: control, faults: fault, ..Campaign::new(Path::new(SELF)) };
            campaign.jobs = jobs.unwrap_or(campaign.jobs);
            campaign.focus = focus;
            many(seeds, first, &campaign, record.as_deref())
        }
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("simulate: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Ends the process of a seed in which something spins without end, so that time stands still.
#[expect(clippy::disallowed_methods, reason = "it is about real time")]
fn watch_over() {
    let began = Instant::now();
    std::thread::spawn(move || {
        let used = || processor_time().unwrap_or(began.elapsed());
        while used() < PATIENCE && began.elapsed() < LONGEST_RUN {
            std::thread::park_timeout(Duration::from_secs(5));
        }
        eprintln!("the seed has not ended after {} s: something spins", began.elapsed().as_secs());
        std::process::exit(3);
    });
}

/// Returns the time that this process has spent in user mode.
fn processor_time() -> Option<Duration> {
    // `utime` is the twelfth field after the command's name, in hundredths of a second.
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(11)?.parse().ok()?;
    Some(Duration::from_millis(ticks * 10))
}

fn one(seed: u64, controls: &[String], mut setup: Setup) -> anyhow::Result<bool> {
    watch_over();
    for control in controls {
        setup.controls.push(parse_point(control)?);
    }
    let (report, world) = run(seed, &setup)?;
    if setup.kept_events > 0 {
        print!("{}", world.trace().dump());
    }
    campaign::print(&report)?;
    Ok(report.violations.is_empty())
}

fn cost(seed: u64, size: &Size) -> anyhow::Result<bool> {
    log_if_asked();
    println!("{}", serde_json::to_string(&scale::measure(seed, size)?)?);
    Ok(true)
}

fn throughput(size: &Size, load: scale::Load) -> anyhow::Result<bool> {
    log_if_asked();
    println!("{}", serde_json::to_string(&scale::throughput(size, load)?)?);
    Ok(true)
}

/// Runs the seeds that the record does not hold yet, and sums up all of them.
fn many(
    seeds: u64,
    first: Option<u64>,
    campaign: &Campaign,
    record: Option<&Path>,
) -> anyhow::Result<bool> {
    let (mut open, mut done, mut draw) = (None, Vec::new(), None);
    if let Some(path) = record {
        let build = record::build(&campaign.executable).context(SELF)?;
        let heading = Heading { build, arguments: campaign.arguments() };
        let path = heading.place(path);
        let (record, outcomes) = Record::open(&path, &heading)?;
        (open, done) = (Some(record), outcomes);
        draw = first.is_none().then(|| SeedDraw::resume_or_begin(&path)).transpose()?;
        println!("recording in {}", path.display());
    }

    // Print the seeds before they run too, in case the campaign is interrupted.
    let first = first.or(draw.as_ref().map(|draw| draw.first)).unwrap_or_else(record::fresh_seed);
    let repeat = campaign.repeat(first, seeds);
    println!("repeat these seeds: {repeat}");

    let mut wanted: BTreeSet<u64> = (first..first.saturating_add(seeds)).collect();
    let mut progress = Progress::new(campaign);
    done.iter().filter(|it| wanted.remove(&it.seed())).for_each(|it| progress.add(it));
    println!("{} of {seeds} seeds remain to be run", wanted.len());

    let mut failure = None;
    campaign.run_all(wanted.into_iter(), |outcome| {
        let noted = open.as_mut().map_or(Ok(()), |record| record.note(&outcome));
        failure = noted.err();
        progress.run(&outcome);
        failure.is_none()
    })?;
    failure.map_or(Ok(()), Err)?;

    let is_well = progress.end();
    println!("repeat these seeds: {repeat}");
    draw.map(SeedDraw::finish).transpose()?;
    Ok(is_well)
}

/// How far a campaign has come, told as it goes on.
struct Progress<'a> {
    campaign: &'a Campaign,
    summary: Summary,
    began: Instant,
    ran: u64,
    simulated_before: u64,
}

#[expect(clippy::disallowed_methods, reason = "how fast it is in real time is what is told")]
impl Progress<'_> {
    fn new(campaign: &Campaign) -> Progress<'_> {
        let (began, summary) = (Instant::now(), Summary::default());
        Progress { campaign, summary, began, ran: 0, simulated_before: 0 }
    }

    /// A seed that was run before.
    fn add(&mut self, outcome: &Outcome) {
        self.summary.add(outcome);
        self.simulated_before = self.summary.simulated_seconds();
        if !outcome.is_well() {
            println!("{}", self.campaign.account(outcome));
        }
    }

    /// A seed that was run now.
    fn run(&mut self, outcome: &Outcome) {
        self.summary.add(outcome);
        self.ran += 1;
        if !outcome.is_well() {
            println!("{}", self.campaign.account(outcome));
        }
        if self.ran.is_multiple_of(50) {
            println!("{} seeds, {}", self.summary.seeds, self.speed());
        }
    }

    fn speed(&self) -> String {
        let took = self.began.elapsed().as_secs_f64();
        let simulated = self.summary.simulated_seconds() - self.simulated_before;
        format!(
            "{:.2} s a seed, {:.2} seeds and {:.0} simulated seconds a second",
            took / self.ran.max(1) as f64,
            self.ran as f64 / took,
            simulated as f64 / took
        )
    }

    /// Sums up. Answers whether all is well: with kinds of fault of its own choice, a campaign in
    /// which one of them is rare is not.
    fn end(&self) -> bool {
        println!("{}{}", self.summary.text(), self.speed());
        let chose = !self.campaign.faults.is_empty() || self.campaign.focus.standby.is_some();
        self.summary.is_well() && (chose || self.summary.rare_kinds().is_empty())
    }
}
