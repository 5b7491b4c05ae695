//! Finds the commit for `ogee --version`. Outside a git checkout, set `OGEE_COMMIT`.

use std::path::Path;
use std::process::Command;

/// Runs `git rev-parse` on Ogee's own repository, and never on another one in which a source
/// archive happens to be unpacked.
fn rev_parse(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.args(["--git-dir=../.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn main() {
    println!("cargo:rerun-if-env-changed=OGEE_COMMIT");
    // A checkout changes the first file, and a commit the second.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = rev_parse(&["--git-path", file]).filter(|p| Path::new(p).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    let commit = std::env::var("OGEE_COMMIT").ok().or_else(|| rev_parse(&["--short=10", "HEAD"]));
    println!("cargo:rustc-env=BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown commit"));
}
