//! Finds the `ogee` binary under test.
//!
//! Cargo builds it only for the tests of `ogee-cli`, so all other tests could meet an old one.
//! Invariant: a binary is refused as stale only if cargo would build it again.

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

/// The folders of the workspace whose libraries are not linked into `ogee`.
const NOT_LINKED: [&str; 6] = [
    "testing",
    "vm-tests",
    "common/test-support",
    "network/test-network",
    "vhost-blk/test-driver",
    "nvme/test-initiator",
];

/// The `ogee` binary under test: `OGEE_BIN`, or else the one in this program's build folder.
///
/// # Errors
/// It is missing, or older than one of its sources. The age of `OGEE_BIN` is not checked.
pub fn binary() -> Result<PathBuf> {
    // Checked once, so that an edit does not end a long run.
    static CHECKED: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = CHECKED.get() {
        return Ok(path.clone());
    }
    if let Some(path) = std::env::var_os("OGEE_BIN") {
        return std::fs::canonicalize(&path).with_context(|| format!("OGEE_BIN={path:?}"));
    }
    let folder = build_folder()?;
    let path = folder.join("ogee");
    let advice = build_command(&folder);
    ensure!(path.exists(), "{} is missing; run: {advice}", path.display());
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    if let Some(source) = changed_source(&folder, &workspace) {
        bail!("{} is older than {}; run: {advice}", path.display(), source.display());
    }
    Ok(CHECKED.get_or_init(|| path).clone())
}

/// Fails unless `program` obeys failpoints and disk faults. Other builds silently ignore them.
pub fn require_test_hooks(program: &Path) -> Result<()> {
    let version = Command::new(program).arg("--version").output().context("ogee --version")?;
    ensure!(
        String::from_utf8_lossy(&version.stdout).contains("test-hooks"),
        "{} cannot inject faults; run: {}",
        program.display(),
        build_command(&build_folder()?)
    );
    Ok(())
}

/// A program lies in its build folder, a test in `deps` below it, and the demo in `examples`.
fn build_folder() -> Result<PathBuf> {
    let mut path = std::env::current_exe().context("find the running program")?;
    path.pop();
    if path.ends_with("deps") || path.ends_with("examples") {
        path.pop();
    }
    Ok(path)
}

fn build_command(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let profile = if name == "debug" { "dev" } else { &name };
    format!("make programs, or: cargo build --profile {profile} --bin ogee --features test-hooks")
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

/// A source that has changed since `folder/ogee` was linked.
fn changed_source(folder: &Path, workspace: &Path) -> Option<PathBuf> {
    let linked = modified(&folder.join("ogee"))?;
    // No build would be newer than a file from the future.
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(ogee_common::clock::unix_ms());
    let mut sources = vec![PathBuf::from("cli/src/main.rs")];
    for file in dep_info_files(folder) {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        // Each source has an empty make rule, and the crate's root comes first.
        let of_crate: Vec<PathBuf> =
            text.lines().filter_map(|line| line.strip_suffix(':')).map(PathBuf::from).collect();
        if of_crate.first().is_some_and(|root| !NOT_LINKED.iter().any(|f| root.starts_with(f))) {
            // Generated files have absolute paths, and may belong to another build.
            sources.extend(of_crate.into_iter().filter(|source| source.is_relative()));
        }
    }
    sources.into_iter().find(|source| {
        modified(&workspace.join(source)).is_some_and(|time| linked < time && time <= now)
    })
}

/// rustc's dep-info for the newest build of each of our libraries. Cargo's summary `ogee.d` is of
/// no use, because `cargo test` does not write it.
fn dep_info_files(folder: &Path) -> Vec<PathBuf> {
    let deps = folder.join("deps");
    let library = |entry: std::fs::DirEntry| {
        let file = entry.file_name().into_string().ok()?;
        let (name, hash) = file.strip_prefix("libogee_")?.strip_suffix(".rlib")?.split_once('-')?;
        Some((name.to_owned(), deps.join(format!("ogee_{name}-{hash}.d"))))
    };
    let entries = std::fs::read_dir(&deps).into_iter().flatten().flatten();
    let mut builds: Vec<_> = entries.filter_map(library).collect();
    builds.sort_by_cached_key(|(_, file)| modified(file));
    BTreeMap::from_iter(builds).into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_to_a_linked_source_makes_the_binary_stale() -> Result<()> {
        let root = tempfile::tempdir()?;
        let write = |name: &str, text: &str, second| {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.with_file_name(""))?;
            std::fs::write(&path, text)?;
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            std::fs::File::open(path)?.set_modified(time)
        };
        let changed = || changed_source(&root.path().join("debug"), root.path());
        for (build, source, second) in [
            ("nbd-old", "nbd/dropped.rs", 1),
            ("nbd-new", "nbd/lib.rs", 2),
            ("testkit-new", "testing/lib.rs", 2),
        ] {
            write(&format!("debug/deps/libogee_{build}.rlib"), "", second)?;
            write(&format!("debug/deps/ogee_{build}.d"), &format!("{source}:\n"), second)?;
        }
        write("debug/deps/ogee_nbd-test.d", "nbd/tests.rs:\n", 3)?;
        write("debug/ogee", "", 10)?;
        write("nbd/lib.rs", "", 1)?;
        for unrelated in ["nbd/dropped.rs", "nbd/tests.rs", "testing/lib.rs"] {
            write(unrelated, "", 11)?;
        }
        assert_eq!(changed(), None);
        write("nbd/lib.rs", "", 11)?;
        assert_eq!(changed(), Some("nbd/lib.rs".into()));
        write("debug/ogee", "", 12)?;
        assert_eq!(changed(), None);
        Ok(())
    }
}
