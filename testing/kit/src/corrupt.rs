//! Corrupts single bytes on chunkserver disks and observes the reaction, for the corruption tests.
//!
//! Invariant: a flip XORs one byte in place, so repeating the call undoes it.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The data directory of a chunkserver, by its number in `ogee dev up`.
#[must_use]
pub fn data(cluster: &Cluster, number: u64) -> PathBuf {
    cluster.folder().join(format!("cluster/cs-{number}/data"))
}

/// Collects all files under a folder, sorted. A daemon may delete subfolders meanwhile.
pub fn files(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let path = entry?.path();
        if path.is_file() {
            found.push(path);
        } else if let Err(error) = files(&path, found)
            && path.is_dir()
        {
            return Err(error);
        }
    }
    found.sort();
    Ok(())
}

/// Flips bits of the byte at `at`.
pub fn flip(path: &Path, at: u64, bit: u8) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ bit], at)?;
    Ok(())
}

/// The current id of a chunkserver, by its number in `ogee dev up`. Its predecessors at the same
/// address have lower ids.
pub fn id_of(cluster: &Cluster, number: u64) -> Result<u64> {
    let addr = &cluster.daemon(&format!("cs-{number}"))?.addr;
    let list = cluster.json(&["disk", "ls"])?;
    let at_addr = list.as_array().context("a list")?.iter().filter(|c| c["addr"] == *addr);
    at_addr.filter_map(|c| c["id"].as_u64()).max().with_context(|| format!("no {addr} in {list}"))
}

/// The block file of a chunkserver. Up to 1 TiB it has only one.
#[must_use]
pub fn block_file(cluster: &Cluster, number: u64) -> PathBuf {
    data(cluster, number).join("blocks/0000")
}

/// Scrubs one chunkserver and returns the numbers of read, bad and repaired pages.
pub fn scrub(cluster: &Cluster, id: u64) -> Result<[u64; 3]> {
    let views = cluster.json(&["disk", "scrub", "start", &id.to_string(), "--wait", "--json"])?;
    let view = &views[0];
    ensure!(
        view["state"] == "done" && view["skipped_copysets"] == 0,
        "the scrub did not come to its end: {view}"
    );
    let number = |key: &str| view[key].as_u64().with_context(|| format!("no {key} in {view}"));
    Ok([number("pages")?, number("bad_pages")?, number("repaired_pages")?])
}

/// The contents of a chunkserver's log.
pub fn log_of(cluster: &Cluster, number: u64) -> Result<String> {
    Ok(std::fs::read_to_string(&cluster.daemon(&format!("cs-{number}"))?.log)?)
}

/// Waits until every copyset has all its replicas.
pub fn wait_rebuilt(cluster: &Cluster) -> Result<()> {
    wait::with_progress("the rebuild", || {
        let status = cluster.json(&["status", "--json"])?;
        let left = status["moves"].as_u64().context("moves")?
            + status["moves_waiting"].as_u64().context("waiting")?;
        let is_done = left == 0 && status["copysets_degraded"] == 0;
        Ok((is_done.then_some(()), u64::MAX - left))
    })
}
