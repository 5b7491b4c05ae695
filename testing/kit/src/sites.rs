//! Two clusters that mirror volumes. They call each other `east` and `west`.

use crate::cluster::Cluster;
use crate::process::Process;
use anyhow::{Context, Result};
use ogee_test_support::wait::{self, WATCHDOG};
use serde_json::Value;

const CONFIG: &str = "worker.toml";

/// Starts a snapclone without a repository. A later one of this cluster gets the same address.
pub fn start_worker(cluster: &mut Cluster, environment: &[(&str, &str)]) -> Result<Process> {
    if !cluster.path(CONFIG).exists() {
        let listen = cluster.reserve_addr()?;
        let config = format!("mds = {:?}\nmirror_listen = '{listen}'\n", cluster.mds());
        std::fs::write(cluster.path(CONFIG), config).context("configure a worker")?;
    }
    cluster.spawn_with(&["daemon", "snapclone", "--config", CONFIG], environment)
}

/// Pairs two clusters whose workers may still be starting.
pub fn pair(east: &Cluster, west: &Cluster) -> Result<()> {
    pair_as((east, "east"), (west, "west"))
}

/// Like [`pair`], for clusters with other names. The first one makes the token.
pub fn pair_as(
    (east, east_name): (&Cluster, &str),
    (west, west_name): (&Cluster, &str),
) -> Result<()> {
    let invite = ["peer", "invite", west_name];
    let config: toml::Table = std::fs::read_to_string(east.path(CONFIG))?.parse()?;
    let address = Value::from(config["mirror_listen"].as_str());
    // Until the worker has reported, a token may name only a snapclone that has just been killed.
    let names_worker =
        |made: &Value| made["addresses"].as_array().is_some_and(|all| all.contains(&address));
    let invited =
        wait::for_value("the worker of east", || Ok(east.json(&invite).ok().filter(names_worker)))?;
    let token = invited["token"].as_str().context("a token")?;
    ogee(west, &format!("peer add {east_name} {token} --timeout {}", WATCHDOG.as_secs())).map(drop)
}

/// Runs `ogee` with these words, and returns its JSON.
pub fn ogee(cluster: &Cluster, words: &str) -> Result<Value> {
    cluster.json(&Vec::from_iter(words.split(' ')))
}

/// Runs `ogee mirror` with these words, and returns its JSON.
pub fn mirror(cluster: &Cluster, words: &str) -> Result<Value> {
    ogee(cluster, &format!("mirror {words}"))
}

/// Waits until there are `count` mirrors at or below `path`, and `field` is `word` in all of them.
pub fn wait_for(
    cluster: &Cluster,
    path: &str,
    count: usize,
    field: &str,
    word: &str,
) -> Result<()> {
    let mut last = Ok(Value::Null);
    let done = wait::for_value(&format!("{count} mirrors of {path} with {field} {word}"), || {
        last = mirror(cluster, &format!("status {path}"));
        let all = last.as_ref().ok().and_then(Value::as_array);
        Ok(all.filter(|all| all.len() == count && all.iter().all(|it| it[field] == word)).map(drop))
    });
    done.with_context(|| format!("they are: {last:?}"))
}
