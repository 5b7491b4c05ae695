//! Compiles the gRPC messages and servers.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=csi.proto");
    let files = protox::compile(["csi.proto"], ["."])?;
    tonic_prost_build::configure()
        .build_client(false)
        .use_arc_self(true)
        .btree_map(".")
        // No `Debug` for these messages, so that no log can show their secrets.
        .skip_debug(["NewVolume", "Stage"])
        .compile_fds(files)?;
    Ok(())
}
