//! Users, roles and permissions through the command line, on both protocols and through a gateway.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::{CommandOutput, Gateway, Lab, Mode, is_installed};

/// Runs a command as a user whose password is in the environment.
fn with_password(lab: &Lab, password: &str, args: &[&str]) -> CommandOutput {
    lab.command(args).env("CONSENSUSCTL_PASSWORD", password).output().unwrap().into()
}

/// Runs a command that reads the password of a new user.
fn with_input(lab: &Lab, password: &str, args: &[&str]) -> CommandOutput {
    let mut command = lab.command(args);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{password}").unwrap();
    child.wait_with_output().unwrap().into()
}

/// Creates the users `root`, who must exist, and `alice`, who may use the keys that begin with `shop/`.
fn protect(lab: &Lab) {
    lab.run(&["user", "add", "root"]).fails(2, "error: cannot read a password: unexpected end of file");
    with_input(lab, "secret", &["user", "add", "root"]).ok();
    assert_eq!(lab.run(&["auth", "status"]).ok().stdout, "disabled: everyone may do everything\n");
    lab.run(&["auth", "enable"]).ok();
    let root =
        |args: &[&str]| with_password(lab, "secret", &[args, &["--user", "root"]].concat()).ok().stdout;
    root(&["role", "add", "shop"]);
    root(&["role", "grant", "shop", "read-write", "shop/", "--prefix"]);
    root(&["role", "grant", "shop", "read", "colour"]);
    assert_eq!(root(&["role", "show", "shop"]), "read        colour\nread-write  shop/*\n");
    with_input(lab, "wonder", &["user", "add", "alice", "--user", "root:secret"]).ok();
    root(&["user", "grant", "alice", "shop"]);
    assert_eq!(root(&["user", "show", "alice"]), "shop\n");
    assert_eq!(root(&["user", "list"]), "alice\nroot\n");
}

#[test]
fn users_have_only_their_permissions_on_any_protocol() {
    for (protocol, nodes) in [("raft", 3), ("pbft", 4)] {
        let lab = Lab::of(protocol, nodes, Mode::InProcess);
        lab.start().ok();
        protect(&lab);
        let alice = |args: &[&str]| with_password(&lab, "wonder", &[args, &["--user", "alice"]].concat());
        alice(&["kv", "put", "shop/open", "yes"]).ok();
        assert_eq!(alice(&["kv", "get", "shop/open"]).ok().stdout, "yes\n");
        assert_eq!(alice(&["kv", "get", "shop/open", "--serializable"]).ok().stdout, "yes\n", "{protocol}");
        let refused = |output: CommandOutput, words: &str| {
            assert!(output.code == 1 && output.stderr.contains(words), "{protocol}: {output:#?}");
        };
        refused(alice(&["kv", "put", "colour", "red"]), "etcdserver: permission denied");
        refused(alice(&["kv", "get", "shop", "--prefix"]), "etcdserver: permission denied");
        refused(alice(&["user", "list"]), "etcdserver: permission denied");
        refused(lab.run(&["kv", "get", "shop/open"]), "etcdserver: user name is empty");
        refused(
            lab.run(&["kv", "get", "shop/open", "--user", "alice:guess"]),
            "etcdserver: authentication failed, invalid user ID or password",
        );
        // The cluster's own commands still work, and so does the health of its nodes.
        lab.wait_until("converged");
        let root = ["--user", "root:secret"];
        lab.run(&[&["auth", "disable"][..], &root].concat()).ok();
        assert_eq!(lab.run(&["kv", "get", "shop/open"]).ok().stdout, "yes\n");
    }
}

#[test]
fn a_gateway_serves_users_although_a_replica_lies() {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start_with(&["--malicious", "1=equivocate"]).ok();
    protect(&lab);
    let gateway = Gateway::start(&lab, &["--user", "root:secret", "--timeout", "30s"]);
    let etcdctl = |user: &str, args: &[&str]| -> CommandOutput {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &gateway.address, "--command-timeout", "30s"]);
        // This also limits the login.
        command.args(["--dial-timeout", "30s"]);
        if !user.is_empty() {
            command.args(["--user", user]);
        }
        command.args(args).output().unwrap().into()
    };
    assert_eq!(etcdctl("alice:wonder", &["put", "shop/open", "yes"]).ok().stdout, "OK\n");
    assert_eq!(etcdctl("alice:wonder", &["get", "shop/open"]).ok().stdout, "shop/open\nyes\n");
    let denied = etcdctl("alice:wonder", &["put", "colour", "red"]);
    assert!(denied.stderr.contains("etcdserver: permission denied"), "{denied:#?}");
    // The gateway's own user does not lend its rights to callers.
    for args in [&["get", "colour"][..], &["put", "colour", "red"]] {
        let nobody = etcdctl("", args);
        assert!(nobody.stderr.contains("etcdserver: user name is empty"), "{args:?}: {nobody:#?}");
    }
    let watch = etcdctl("alice:wonder", &["watch", "colours"]);
    assert!(watch.stderr.contains("permission denied"), "{watch:#?}");
    let health = etcdctl("root:secret", &["endpoint", "health"]);
    assert!(health.code == 0, "{health:#?}");
}
