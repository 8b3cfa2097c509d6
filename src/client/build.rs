//! Compiles the services for clients, without needing `protoc`.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

const PROTOS: &str = "protos";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTOS}");
    let mut compiler = protox::Compiler::new([PROTOS])?;
    compiler.include_imports(true).include_source_info(true);
    compiler.open_files([
        "control.proto",
        "session.proto",
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
    ])?;
    let builder = tonic_prost_build::configure().bytes(".").btree_map(".");
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    builder
        .codec_path("crate::proto::BoundedCodec")
        .compile_fds_with_config(compiler.file_descriptor_set(), config)?;

    // Reflection also describes the services between nodes.
    let mut others: Vec<_> =
        fs::read_dir(PROTOS)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?;
    others.retain(|path| path.is_file());
    others.sort();
    let mut compiler = protox::Compiler::new([PROTOS])?;
    compiler.include_imports(true).open_files(others)?.open_files([
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
    ])?;
    let descriptors = Path::new(&env::var("OUT_DIR")?).join("descriptors.bin");
    Ok(fs::write(descriptors, compiler.encode_file_descriptor_set())?)
}
