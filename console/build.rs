//! Fetches the pinned JavaScript libraries, and lists them and `web/` for embedding.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=libraries.sh\ncargo:rerun-if-changed=web");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let libraries = fs::File::create(out.join("libraries.js"))?;
    if !Command::new("bash").arg("libraries.sh").stdout(libraries).status()?.success() {
        return Err("console/libraries.sh failed".into());
    }
    let mut names = vec!["libraries.js".into()];
    for entry in fs::read_dir("web")? {
        let entry = entry?;
        fs::copy(entry.path(), out.join(entry.file_name()))?;
        names.push(entry.file_name());
    }
    names.sort();
    let files: Vec<_> =
        names.iter().map(|name| format!("({name:?}, include_str!({name:?}))")).collect();
    Ok(fs::write(out.join("files.rs"), format!("&[{}]", files.join(",")))?)
}
