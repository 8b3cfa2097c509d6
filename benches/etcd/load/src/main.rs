//! A load generator for etcd's API, built on the public crate `etcd-client`.
//!
//! Each caller makes one call after the other. The calls go to the endpoints in turn, as with etcd's own client, so the
//! result does not depend on which node leads. The first call that fails, or that gets a wrong answer, ends the program
//! with an error. All callers share one thread, because they are meant to have one core.

mod connections;
mod keys;
mod load;
mod options;
mod processor;
mod report;
mod setup;
mod workloads;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::load::Load;
use crate::options::{Command, Options};
use crate::workloads::{leases, locks, login, maintenance, reads, watches, writes};

async fn run(options: Options) -> Result<()> {
    let load = &Load::connect(options).await?;
    let report = match load.options.command {
        Command::Fill => return setup::fill(load).await,
        Command::Reset => return setup::reset(load).await,
        Command::EnableAuth => return setup::enable_auth(load).await,
        Command::Get => reads::get(load).await?,
        Command::GetSerializable => reads::get_serializable(load).await?,
        Command::Range => reads::range(load).await?,
        Command::Page => reads::page(load).await?,
        Command::KeysOnly => reads::keys_only(load).await?,
        Command::Count => reads::count(load).await?,
        Command::Sorted => reads::sorted(load).await?,
        Command::Put => writes::put(load).await?,
        Command::CompareAndSwap => writes::compare_and_swap(load).await?,
        Command::Txn => writes::txn(load).await?,
        Command::Delete => writes::delete(load).await?,
        Command::Grant => leases::grant(load).await?,
        Command::KeepAlive => leases::keep_alive(load).await?,
        Command::TimeToLive => leases::time_to_live(load).await?,
        Command::Lock => locks::uncontended(load).await?,
        Command::LockContended => locks::contended(load).await?,
        Command::WatchOpen => watches::open(load).await?,
        Command::WatchKeys => watches::puts_with_key_watches(load).await?,
        Command::WatchPrefix => watches::puts_with_prefix_watches(load).await?,
        Command::ResumeKey => watches::resume_key(load).await?,
        Command::ResumePrefix => watches::resume_prefix(load).await?,
        Command::Status => maintenance::status(load).await?,
        Command::MemberList => maintenance::member_list(load).await?,
        Command::Snapshot => maintenance::snapshot(load).await?,
        Command::Login => login::login(load).await?,
    };
    println!("{}", report.to_json());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    // The callers are futures of one task. Tokio's budget for a task would have thousands of them polled in vain.
    match tokio::task::unconstrained(run(Options::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
