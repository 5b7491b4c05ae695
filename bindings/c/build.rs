//! Gives the library the name that programs load it by. It changes when the ABI does.
fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-soname,libogee.so.0");
}
