//! Compiles the gRPC messages. The parser is a Rust crate, so users of the SDK need no `protoc`.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos/mds.proto");
    let files = protox::compile(["mds.proto"], ["protos"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map("labels")
        .btree_map("set")
        .compile_fds(files)?;
    Ok(())
}
