//! `libogee`: the SDK for C. `ogee.h` is generated from these files, and begins with the contract
//! that every `unsafe` function here relies on (`cbindgen.toml`).
//!
//! Invariants: no panic leaves a function. Only the caller's own threads touch its buffers.

#![allow(unsafe_code)]
// All exported functions share one safety contract, which `ogee.h` states. Their only unsafe
// operation is to dereference their arguments.
#![allow(unsafe_op_in_unsafe_fn, clippy::missing_safety_doc, non_camel_case_types)]

mod border;
pub mod client;
pub mod limits;
pub mod lookups;
pub mod queue;
mod results;
pub mod volume;

#[cfg(test)]
mod tests {
    #[test]
    fn the_checked_in_header_is_current() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let config = cbindgen::Config::from_file(folder.join("cbindgen.toml")).expect("read");
        let builder =
            cbindgen::Builder::new().with_config(config).with_src(folder.join("src/lib.rs"));
        let mut made = vec![];
        builder.generate().expect("generated").write(&mut made);
        if std::env::var_os("OGEE_UPDATE_HEADER").is_some() {
            std::fs::write(folder.join("ogee.h"), &made).expect("written");
        }
        let known = std::fs::read(folder.join("ogee.h")).expect("read");
        assert!(known == made, "run this test with OGEE_UPDATE_HEADER=1");
    }
}
