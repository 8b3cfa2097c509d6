//! Compiles the protos, without needing `protoc`, and records the commit for failure reports.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

const PROTOS: &[&str] = &[
    "raft.proto",
    "pbft.proto",
    "control.proto",
    "link.proto",
    "session.proto",
    "etcd/rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=protos");
    println!("cargo:rerun-if-changed=.git/HEAD");
    // A source archive has no commit. Failure reports then call it "unknown".
    let commit = Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    if let Some(commit) = commit.ok().filter(|output| output.status.success()) {
        println!("cargo:rustc-env=CONSENSUSCTL_COMMIT={}", String::from_utf8_lossy(&commit.stdout).trim());
    }
    let mut compiler = protox::Compiler::new(["protos"])?;
    compiler.include_imports(true).open_files(PROTOS)?;
    // At run time, the descriptors are needed to translate messages to JSON, and for reflection.
    let descriptors = Path::new(&env::var("OUT_DIR")?).join("descriptors.bin");
    fs::write(descriptors, compiler.encode_file_descriptor_set())?;
    // The generated code has the comments of the protos.
    let descriptors = compiler.include_source_info(true).file_descriptor_set();
    let codec = "consensusctl::wire::ProstCodec";
    tonic_prost_build::configure().bytes(".").btree_map(".").codec_path(codec).compile_fds(descriptors)?;
    Ok(())
}
