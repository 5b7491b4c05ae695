//! Lists the pages of the guide for `src/guide.rs`, which serves them.

use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../docs/guide");
    let mut pages = vec![];
    for entry in fs::read_dir("../docs/guide")? {
        let file = PathBuf::from(entry?.file_name());
        if file.extension().is_some_and(|extension| extension == "md") {
            let path =
                format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/", {file:?})"#);
            pages.push(format!("({file:?}, include_str!({path}))"));
        }
    }
    pages.sort();
    let list = format!("&[{}]", pages.join(","));
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("pages.rs"), list)?)
}
