//! The command line of `consensusctl`: [`run`] parses the arguments of the process and executes the subcommand.
//!
//! Results go to standard output and messages to standard error; only `Output` prints. A command returns a
//! `CliError` that says what went wrong, where, and what to do next, with an exit code that scripts rely on
//! (`Exit`).
//!
//! ```
//! use std::process::ExitCode;
//!
//! use clap::Parser as _;
//! use consensusctl_cli::{Cli, Program};
//!
//! // The whole `main` of a binary, which may also list protocols of its own.
//! fn program_main() -> ExitCode {
//!     consensusctl_cli::run(Program { protocols: &consensusctl_protocols::BUILT_IN, commit: None })
//! }
//!
//! // `Cli` only checks a command line. `run` registers the protocols; without it, the caller must.
//! consensusctl_protocols::register();
//! assert!(Cli::try_parse_from(["consensusctl", "kv", "put", "colour", "blue"]).is_ok());
//! assert!(Cli::try_parse_from(["consensusctl", "kill"]).is_err());
//! ```
//!
//! The subcommands are grouped in `cluster`, `fault`, `inspect`, `kv`, `lab` and `security`. Below these folders,
//! `shell` has what all subcommands share. Above them, `grammar` lists the subcommands.

mod cluster;
mod fault;
mod grammar;
mod inspect;
mod kv;
mod lab;
mod security;
mod shell;

use std::env;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use cluster::migrate::{export, import};
use cluster::{backup, gateway, member, node, supervisor, upgrade};
use consensusctl_node::worker_threads;
use consensusctl_playground::Offer;
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;
pub use consensusctl_server::{memory_budget, wait_for_call_memory_swing};
use consensusctl_sim::Simulator;
use fault::{byzantine, link};
pub use grammar::args::Cli;
use grammar::args::{Command, TOUR};
use grammar::{help, usage};
use inspect::{doctor, evidence, logs, status, top, trace, ui, wal};
use lab::{bench, check, learn, sim, test};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use security::{keys, users};
use shell::context::CliContext;
use shell::error::{CliError, CliResult};
use shell::exit::Exit;
use shell::output::{Format, Output, Page, Span, Tone};
use shell::signals::{Interrupt, interrupted};
use shell::{complete, logging, man};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// The parameters that a binary passes to this crate's command line: its protocols and its source commit.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// The binary's protocols, each with its simulator if it has one. The first is the default.
    pub protocols: &'static [(&'static Entry, Option<Simulator>)],
    /// The commit that the binary was built from, for the reports of failed simulations.
    pub commit: Option<&'static str>,
}

impl Program {
    /// The protocols that the playground can run, and their built-in lessons.
    fn offer(self) -> Offer {
        Offer::of(self.protocols.iter().filter_map(|(_, simulator)| (*simulator)?.interactive()).collect())
    }
}

/// Runs the command line of this process.
pub fn run(program: Program) -> ExitCode {
    registry::register(program.protocols.iter().map(|(entry, _)| *entry));
    complete::answer_shell(Cli::command);
    let arguments = node::etcd::arguments();
    if arguments.len() == 1 {
        let mut output = Output::new(Format::default());
        return finish(output.line(TOUR), &mut output).into();
    }
    let cli = match help::grouped()
        .try_get_matches_from(arguments)
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        // Help and usage errors; clap knows which stream they belong to.
        Err(error) => {
            if error.use_stderr() {
                return usage::refuse(error, &env::args_os().collect::<Vec<_>>()).into();
            }
            // Help that could not be written is a failure.
            return match error.print().and_then(|()| io::stdout().flush()) {
                Ok(()) => Exit::Done.into(),
                Err(error) => finish(Err(error.into()), &mut Output::new(Format::default())).into(),
            };
        }
    };
    let mut output = Output::new(cli.global.output);
    let result = execute(cli, program, &mut output);
    finish(result, &mut output).into()
}

/// Prints the error of a command that failed, and returns the exit code.
fn finish(result: CliResult, output: &mut Output) -> Exit {
    match result {
        Ok(()) => Exit::Done,
        Err(error) => {
            output.error(&error);
            error.exit
        }
    }
}

fn execute(cli: Cli, program: Program, output: &mut Output) -> CliResult {
    let runtime = match cli.command {
        // Clients are served by threads of their own.
        Command::Node(_) | Command::Etcd(_) | Command::SupervisedNode { .. } => {
            let mut threads = Builder::new_multi_thread();
            threads.worker_threads(worker_threads()).thread_name("protocol").enable_all().build()
        }
        // A load generator usually shares the machine with what it measures.
        Command::Bench(_) => Builder::new_multi_thread()
            .worker_threads(worker_threads())
            .thread_name("load")
            .enable_all()
            .build(),
        // Servers use all cores; the other commands need only one.
        Command::Gateway(_) | Command::Supervisor { .. } | Command::Cluster(_) => {
            Builder::new_multi_thread().enable_all().build()
        }
        _ => Builder::new_current_thread().enable_all().build(),
    };
    let runtime = runtime.map_err(|error| CliError::failed(format!("cannot start a runtime: {error}")))?;
    let result = runtime.block_on(dispatch(cli, program, output));
    // Do not wait for what is still running, such as a name lookup or a read of standard input.
    runtime.shutdown_background();
    result
}

/// Raises the limit on open files as far as allowed: each connection takes a descriptor, and the usual limit is low.
/// Child processes inherit the limit.
fn raise_descriptor_limit() {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return };
    if soft < hard {
        // If that fails, the program works with fewer descriptors: the server limits its connections to fit.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

/// Keeps private keys and the store out of core dumps. Child processes inherit this.
fn forbid_core_dumps() {
    // If that fails, there may be a dump, which only its owner can read.
    let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
}

async fn dispatch(cli: Cli, program: Program, output: &mut Output) -> CliResult {
    // A limit on file sizes (`ulimit -f`) should act like a full disk, not kill the process: once this signal is
    // caught, the write fails instead. The handler stays installed after the drop.
    let _ = signal(SignalKind::from_raw(Signal::SIGXFSZ as i32));
    raise_descriptor_limit();
    forbid_core_dumps();
    let mut context = CliContext::new(&cli.global, cli.command.reach(), program, output)?;
    for refusal in cli.command.refusals() {
        context.select.refuse(*refusal)?;
    }
    match cli.command {
        Command::Cluster(command) => cluster::run(&mut context, command).await,
        Command::Member(args) => member::run(&mut context, args).await,
        Command::Config(args) => cluster::config::run(&mut context, args).await,
        Command::Backup(command) => backup::run(&mut context, command).await,
        Command::Import(args) => import::run(&mut context, &args).await,
        Command::Export(args) => export::run(&mut context, &args).await,
        Command::Node(args) => node::run(&mut context, args).await,
        Command::Etcd(args) => node::etcd::run(&mut context, &args).await,
        Command::Supervisor { boot } => supervisor::run(boot, program).await,
        Command::SupervisedNode { node } => supervisor::run_node(&mut context, node).await,
        Command::LockGuard(args) => kv::lock::guard::run(&args).await,
        Command::Keys(command) => keys::run(&mut context, &command).await,
        Command::Version => upgrade::version(&mut context),
        Command::User(args) => users::user(&mut context, args).await,
        Command::Role(args) => users::role(&mut context, args).await,
        Command::Auth(args) => users::auth(&mut context, args).await,
        Command::Kv(args) => {
            // Warns when a replica's answer differs from the accepted one.
            let _log = logging::start_plain(context.log.as_deref(), "consensusctl=warn")?;
            let connector = args.connect.connector(&mut context).await?;
            args.run(&connector, context.out).await
        }
        Command::Gateway(args) => gateway::run(&mut context, args).await,
        Command::Status(args) => status::run(&mut context, args).await,
        Command::Doctor(args) => doctor::run(&mut context, args).await,
        Command::Top => top::run(&mut context).await,
        Command::Completions(args) => complete::run(&mut context, &args),
        Command::Man { dir } => man::run(&dir, Cli::command()),
        Command::Learn(args) => learn::run(&mut context, args).await,
        Command::Trace(command) => trace::run(&mut context, command).await,
        Command::Ui(args) => ui::run(&mut context, args).await,
        Command::Evidence(command) => evidence::run(&mut context, command).await,
        Command::Wait(args) => status::wait(&mut context, args).await,
        Command::Logs(args) => logs::run(&mut context, args).await,
        Command::Kill(args) => fault::kill(&mut context, args).await,
        Command::Pause(args) => fault::pause(&mut context, args).await,
        Command::Resume(args) => fault::resume(&mut context, args).await,
        Command::Partition(args) => fault::partition(&mut context, args).await,
        Command::Link(command) => link::run(&mut context, command).await,
        Command::Disk(args) => fault::disk(&mut context, args).await,
        Command::Byzantine(command) => byzantine::run(&mut context, command).await,
        Command::Heal => fault::heal(&mut context).await,
        Command::Wal(command) => wal::run(&mut context, command).await,
        Command::Check(args) => check::run(&args, context.out),
        Command::Test(args) => test::run(&mut context, args).await,
        Command::Sim(args) => sim::run(&args, program, context.out),
        Command::Bench(command) => bench::run(&mut context, command).await,
    }
}
