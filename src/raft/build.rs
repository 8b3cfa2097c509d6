//! Compiles the protocol's messages, without needing `protoc`. The transport serves them without generated code.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/raft.proto");
    let descriptors = protox::compile(["raft.proto"], ["protos"])?;
    Ok(prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?)
}
