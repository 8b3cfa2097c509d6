//! The users in a snapshot of etcd log in with their passwords, but the hashes in the snapshot are no credentials.

use std::process::Command;

use consensusctl_client::{Client, Consistency, Options, User, sign_token};
use consensusctl_kv::{AuthOp, KvError, RangeRequest, TOKEN_LIFETIME};

use crate::support::{CommandOutput, Etcd, Gateway, Lab, Mode, eventually, is_installed};

fn etcdctl(address: &str, line: &str) -> CommandOutput {
    let mut command = Command::new("etcdctl");
    command.args(["--endpoints", address, "--dial-timeout", "30s", "--command-timeout", "30s"]);
    command.args(line.split(' ')).output().unwrap().into()
}

/// Saves a snapshot of an etcd with auth, in which each user's password is `pw`. Returns its path.
fn snapshot(lab: &Lab) -> Option<String> {
    let etcd = Etcd::start().filter(|_| is_installed("etcdctl", "etcd-client"))?;
    eventually("etcd serves", || (etcdctl(&etcd.address, "put secret 1").code == 0).then_some(()));
    for name in ["root", "alice", "bob"] {
        etcdctl(&etcd.address, &format!("user add {name}:pw")).ok();
    }
    let file = lab.dir.path().join("etcd.db").display().to_string();
    for line in [
        "role add reader",
        "role grant-permission reader read secret",
        "user grant-role alice reader",
        "user grant-role bob reader",
        "auth enable",
        &format!("--user root:pw snapshot save {file}"),
    ] {
        etcdctl(&etcd.address, line).ok();
    }
    Some(file)
}

#[tokio::test]
async fn a_token_from_a_hash_is_refused_and_the_password_is_accepted() {
    let lab = Lab::new(1, Mode::InProcess);
    let Some(file) = snapshot(&lab) else { return };
    let port = lab.ports[0].to_string();
    lab.run(&["import", "--from-etcd", &file, "--nodes", "1", "--in-process", "--port", &port]).ok();

    // The key of this token depends only on the hash.
    let client = Client::connect(&[lab.address(1)], Options::default()).await.unwrap();
    let challenge = client.auth(AuthOp::Challenge("root".to_owned())).await.unwrap().challenge().unwrap();
    let root = User { name: "root".to_owned(), password: "pw".to_owned() };
    let holder = client.acting_for(Some(&sign_token(root, challenge, TOKEN_LIFETIME).await));
    let is_refused = async || {
        let secret = RangeRequest { key: "secret".into(), ..RangeRequest::default() };
        let refusal = holder.get(secret, Consistency::Linearizable).await.unwrap_err();
        assert_eq!(refusal.store_error(), Some(KvError::InvalidAuthToken));
    };
    is_refused().await;

    // Each user's first login takes another way.
    let gateway = Gateway::start(&lab, &[]);
    for (password, code) in [("wrong", 1), ("pw", 0), ("pw", 0), ("wrong", 1)] {
        let own =
            lab.run(&["kv", "get", "secret", "--timeout", "30s", "--user", &format!("root:{password}")]);
        let at_node = etcdctl(&lab.address(1), &format!("get secret --user alice:{password}"));
        let at_gateway = etcdctl(&gateway.address, &format!("get secret --user bob:{password}"));
        for output in [own, at_node, at_gateway] {
            assert_eq!(output.code.min(1), code, "{password}: {output:#?}");
        }
    }
    is_refused().await;
}

#[test]
fn pbft_gets_only_the_password_that_the_import_is_given() {
    let lab = Lab::new(1, Mode::InProcess);
    let Some(file) = snapshot(&lab) else { return };
    let port = lab.ports[0].to_string();
    let import = |more: &[&str]| {
        let new = ["--protocol", "pbft", "--nodes", "1", "--in-process", "--port", &port];
        lab.run(&[&["import", "--from-etcd", &file], &new[..], more].concat())
    };
    let refused = import(&[]);
    assert!(refused.code != 0 && refused.stderr.contains("could log in as its users"), "{refused:#?}");
    import(&["--user", "root:wrong"]).fails(1, "error: …authentication failed…");
    import(&["--user", "alice:pw"]).fails(1, "error: etcd has auth enabled, …\nhint: …");
    let notes = import(&["--user", "root:pw"]).ok().stderr;
    assert!(notes.contains("user passwd`: alice, bob"), "{notes}");
    let get = |more: &[&str]| lab.run(&[&["kv", "get", "secret", "--timeout", "30s"], more].concat()).code;
    assert_eq!([get(&["--user", "root:pw"]), get(&["--user", "alice:pw"]), get(&[])], [0, 1, 1]);
}
