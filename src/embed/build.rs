//! Compiles the service for the operator and for clients, without needing `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/embed/embed.proto");
    let descriptors = protox::compile(["embed/embed.proto"], ["protos"])?;
    Ok(tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?)
}
