//! `import` and `export` make a copy that is complete and as protected as its source, or they fail.

mod passwords;

use crate::support::is_installed;
use crate::support::shell::Shell;

/// Shell definitions for the scripts. `e PORT …` is etcdctl, and `says TEXT COMMAND…` looks for output.
const DEFINITIONS: &str = r#"
= e() { port=$1; shift; etcdctl --endpoints 127.0.0.1:$port --dial-timeout 30s --command-timeout 30s "$@"; }
= says() { text=$1; shift; "$@" 2>&1 | tee /dev/stderr | grep -e "$text"; }
"#;

fn follow(script: &str) {
    let tools = [("etcd", "etcd-server"), ("etcdctl", "etcd-client"), ("curl", "curl")];
    if tools.iter().all(|(tool, package)| is_installed(tool, package)) {
        Shell::new().follow(&format!("{DEFINITIONS}{script}"));
    }
}

#[test]
fn an_import_misses_no_change() {
    follow(include_str!("complete_imports.txt"));
}

#[test]
fn a_copy_of_data_behind_client_certificates_is_protected() {
    follow(include_str!("certificates.txt"));
}
