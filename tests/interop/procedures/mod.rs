//! What operators and installers do with the program `etcd`, as scripts for [`Shell`].
//!
//! The scripts run twice: with consensusctl under the name `etcd`, and with real etcd as the control. So a script can expect
//! only what etcd does. `tests/support/shell.rs` explains the first character of each line.

use crate::support::is_installed;
use crate::support::shell::Shell;

/// Runs `script` with `program` as the server.
fn follow(program: &str, script: &str) {
    let tools =
        [("etcd", "etcd-server"), ("etcdctl", "etcd-client"), ("curl", "curl"), ("openssl", "openssl")];
    if tools.iter().all(|(tool, package)| is_installed(tool, package)) {
        let definitions = include_str!("definitions.txt");
        Shell::new().follow(&format!("$ ln -s \"$(command -v {program})\" etcd\n{definitions}{script}"));
    }
}

macro_rules! procedures {
    ($($name:ident),*) => {$(
        mod $name {
            const SCRIPT: &str = include_str!(concat!(stringify!($name), ".txt"));

            #[test]
            fn with_consensusctl() {
                super::follow("consensusctl", SCRIPT);
            }

            #[test]
            fn with_etcd() {
                super::follow("etcd", SCRIPT);
            }
        }
    )*};
}

procedures!(membership, peer_trust, listeners);

/// The snapshots go from etcd to consensusctl and back, so this script runs both programs itself.
#[test]
fn snapshots_make_a_round_trip() {
    follow("consensusctl", include_str!("snapshots.txt"));
}
