//! Finds the other builds of `ogee` that some benchmarks need.
//!
//! Invariant: a benchmark that injects delays refuses a build without test hooks. Such a build
//! ignores the delays, so the results would look good and mean nothing.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Names the earlier build to compare with.
pub(crate) const BASELINE_VARIABLE: &str = "OGEE_BASELINE_BIN";
const HOOKS_VARIABLE: &str = "OGEE_HOOKS_BIN";
const HOOKS_ADVICE: &str = "build one with `cargo build --release --features ogee-cli/test-hooks`";

/// The earlier build to compare with, if there is one.
pub(crate) fn baseline() -> Option<PathBuf> {
    std::env::var_os(BASELINE_VARIABLE).map(PathBuf::from)
}

/// The build in which failpoints and disk faults work.
pub(crate) fn with_hooks() -> Result<PathBuf> {
    let program = std::env::var_os(HOOKS_VARIABLE).with_context(|| {
        format!("{HOOKS_VARIABLE} must name an `ogee` with test hooks; {HOOKS_ADVICE}")
    })?;
    let context = || format!("run {} ({HOOKS_VARIABLE})", program.display());
    let path = std::fs::canonicalize(&program).with_context(context)?;
    let output = Command::new(&path).arg("--version").output().with_context(context)?;
    require_hooks(&path, &String::from_utf8_lossy(&output.stdout))?;
    Ok(path)
}

fn require_hooks(program: &Path, version: &str) -> Result<()> {
    let name = program.display();
    ensure!(version.contains("test-hooks"), "{name} has no test hooks; {HOOKS_ADVICE}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_without_hooks_is_refused() {
        let program = Path::new("/test-hooks/ogee");
        require_hooks(program, "ogee 0.1.0 (1a2b3c4d, test-hooks)\n").unwrap();
        let error = require_hooks(program, "ogee 0.1.0 (1a2b3c4d)\n").unwrap_err();
        assert!(error.to_string().starts_with("/test-hooks/ogee has no test hooks"), "{error}");
    }
}
