//! Compiles the protocol's messages, without needing `protoc`. The transport serves them without generated code.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/pbft.proto");
    let descriptors = protox::compile(["pbft.proto"], ["protos"])?;
    Ok(prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?)
}
