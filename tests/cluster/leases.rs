//! Leases and locks on running clusters, also while nodes crash or are Byzantine.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use consensusctl_cluster::ProcessId;
use tokio::signal::unix::SignalKind;
use tokio::time::Instant;

use crate::support::{Lab, Mode, Running, eventually, is_installed, signal};

/// A cluster of each protocol, with a command that makes one of its nodes faulty.
fn labs() -> [(Lab, &'static [&'static str]); 2] {
    let pbft = Lab::of("pbft", 4, Mode::InProcess);
    pbft.start().ok();
    [(Lab::up(3, Mode::InProcess), &["kill", "leader"]), (pbft, &["byzantine", "set", "1", "silent"])]
}

#[test]
fn a_lease_ends_after_its_time_and_not_before_it() {
    for (lab, fault) in labs() {
        let before = Instant::now();
        let lease = lab.run(&["kv", "lease", "grant", "3s"]).ok().stdout.trim().to_owned();
        lab.run(&["kv", "put", "a", "x", "--lease", &lease]).ok();
        let shown = lab.run(&["kv", "lease", "show", &lease]).ok().stdout;
        assert!(shown.ends_with(" of 3 s left\na\n"), "{shown}");
        lab.run(fault).ok();
        let ended = || (lab.run(&["kv", "get", "a"]).code == 1).then(|| before.elapsed());
        let after = eventually("the key is deleted", ended);
        assert!(after >= Duration::from_secs(3), "the lease ended after {after:?}");
        let ended = format!("error: there is no lease {lease}: it has ended or was never granted");
        lab.run(&["kv", "lease", "keep-alive", &lease]).fails(1, &ended);
        assert_eq!(lab.run(&["kv", "lease", "list"]).ok().stdout, "");
    }
}

#[test]
fn a_lock_has_one_holder_at_a_time_and_returns_the_exit_code() {
    for (lab, fault) in labs() {
        let busy = lab.dir.path().join("busy");
        let script = format!("mkdir {0} && sleep 0.2 && rmdir {0}", busy.display());
        let lock = || Running(lab.command(&["kv", "lock", "l", "--", "sh", "-c", &script]).spawn().unwrap());
        let holders: Vec<Running> = (0..4).map(|_| lock()).collect();
        lab.run(fault).ok();
        for mut holder in holders {
            assert!(holder.0.wait().unwrap().success(), "the lock had two holders");
        }
        lab.run(&["kv", "lock", "l", "--", "sh", "-c", "exit 7"]).fails(7, "");
        assert_eq!(lab.run(&["kv", "lease", "list"]).ok().stdout, "", "the lock leaves nothing behind");
    }
}

/// A running `kv lock` command. While it holds the lock, it runs a script that starts a worker process. The worker
/// ignores SIGTERM, and on Linux is a daemon: an orphan in a session of its own.
struct Holder {
    command: Running,
    worker: ProcessId,
    key: String,
    revision: u64,
}

impl Holder {
    fn start(lab: &Lab, name: &str, ttl: &str) -> Self {
        let file = lab.dir.path().join(name);
        let worker = r#"trap "" TERM; echo $$ $ETCD_LOCK_KEY $ETCD_LOCK_REV >$0; exec sleep 120"#;
        let worker = format!("sh -c '{worker}' {}", file.display());
        let script = if cfg!(target_os = "linux") {
            format!("(setsid {worker} &); sleep 120")
        } else {
            format!("{worker}; true")
        };
        let command = lab.command(&["kv", "lock", name, "--ttl", ttl, "--", "sh", "-c", &script]).spawn();
        let command = Running(command.unwrap_or_else(|error| panic!("{error}")));
        let (worker, key, revision) = eventually("the worker runs", || {
            let told = fs::read_to_string(&file).ok()?;
            let [pid, key, revision] = told.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..] else {
                panic!("the worker was not told about its lock: {told}");
            };
            Some((ProcessId::of(pid.parse().ok()?)?, key.to_owned(), revision.parse().ok()?))
        });
        Self { command, worker, key, revision }
    }

    /// Waits for the command, checks that the worker has ended before it, and returns the exit code.
    #[track_caller]
    fn exit_code(mut self) -> Option<i32> {
        let status = eventually("the command ends", || self.command.0.try_wait().ok()?);
        assert!(!self.worker.is_alive(), "the worker has outlived the lock {}", self.key);
        status.code()
    }
}

#[tokio::test]
async fn no_process_of_a_job_outlives_its_lock() {
    // Commands inherit an ignored SIGHUP, but not a handler.
    let _hangup = tokio::signal::unix::signal(SignalKind::hangup());
    for (lab, _) in labs() {
        let hold = |name| Holder::start(&lab, name, "1h");
        let [revoked, deleted, terminated, hung_up, killed] = ["a", "b", "c", "d", "e"].map(hold);
        assert!(revoked.key.starts_with("a/") && revoked.revision < deleted.revision);
        lab.run(&["kv", "lease", "revoke", &revoked.key[2..]]).ok();
        lab.run(&["kv", "del", &deleted.key]).ok();
        for (holder, name) in [(&terminated, "TERM"), (&hung_up, "HUP"), (&killed, "KILL")] {
            signal(holder.command.0.id(), name);
        }
        eventually("the guard kills the worker", || (!killed.worker.is_alive()).then_some(()));
        let codes = [revoked, deleted, terminated, hung_up].map(Holder::exit_code);
        assert_eq!(codes, [1, 1, 143, 129].map(Some));
        let left = lab.run(&["kv", "get", "", "--prefix", "--keys-only"]).ok().stdout;
        assert_eq!(left.trim(), killed.key, "the other locks are free");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_job_ends_with_its_program_and_with_its_guard() {
    let lab = Lab::up(1, Mode::InProcess);
    let file = lab.dir.path().join("pid");
    let leaves_a_daemon = format!("setsid sleep 120 >/dev/null 2>&1 & echo $! >{}", file.display());
    lab.run(&["kv", "lock", "a", "--", "sh", "-c", &leaves_a_daemon]).ok();
    let daemon = fs::read_to_string(file).unwrap().trim().parse().unwrap();
    assert_eq!(ProcessId::of(daemon), None);

    let holder = Holder::start(&lab, "b", "1h");
    let children = Command::new("pgrep").args(["-P", &holder.command.0.id().to_string()]).output().unwrap();
    signal(String::from_utf8(children.stdout).unwrap().trim().parse().unwrap(), "KILL");
    assert_eq!(holder.exit_code(), Some(137));
    lab.run(&["kv", "lock", "b", "--", "/no/such/program"]).fails(1, "error: cannot run /no/such/program: …");
    assert_eq!(lab.run(&["kv", "lease", "list"]).ok().stdout, "");
}

#[test]
fn a_job_ends_if_its_lease_cannot_be_renewed() {
    let lab = Lab::up(1, Mode::InProcess);
    let holder = Holder::start(&lab, "a", "4s");
    lab.run(&["kill", "1"]).ok();
    assert_eq!(holder.exit_code(), Some(5));
}

#[test]
fn a_job_can_read_from_the_terminal_and_gives_it_back() {
    // Its options differ elsewhere.
    if !cfg!(target_os = "linux") || !is_installed("script", "bsdutils") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let lock = format!("{} kv lock a {} --", env!("CARGO_BIN_EXE_consensusctl"), lab.choice());
    // The second job gets the terminal only when it reads, and then tries to suspend itself.
    let commands = format!(
        "{lock} sh -c 'read a; echo $a >>read'; {lock} sh -c 'read b; kill -TSTP 0; echo $b' >>read; read c; echo $c >>read"
    );
    let mut script = Command::new("script");
    script.args(["-qec", &commands, "/dev/null"]).env("SHELL", "/bin/sh").current_dir(lab.dir.path());
    let mut script = Running(script.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    script.0.stdin.as_ref().unwrap().write_all(b"1\n2\n3\n").unwrap();
    eventually("the commands end", || script.0.try_wait().unwrap());
    assert_eq!(fs::read_to_string(lab.dir.path().join("read")).unwrap(), "1\n2\n3\n");
}
