//! Compiles the service for handshakes and probes, without needing `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/link.proto");
    let descriptors = protox::compile(["link.proto"], ["protos"])?;
    let builder = tonic_prost_build::configure().bytes(".").btree_map(".").codec_path("crate::ProstCodec");
    Ok(builder.compile_fds(descriptors)?)
}
