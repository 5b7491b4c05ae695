//! The operator's backups and restores.
//!
//! Invariants: a backup keeps its content, whatever happens to its volume and to other backups. A
//! volume's name never leads to the backup of an unrelated volume. A restore in place keeps the id,
//! and can be undone.

use super::Operator;
use super::model::{Backup, Content, Model};
use super::steps::{expected, words};
use anyhow::{Context, Result, ensure};
use ogee_proto::mds as m;
use ogee_snapclone::Repositories;
use ogee_test_support::wait::Watchdog;
use ogee_testkit::cluster::Cluster;
use rand::Rng;
use rand::seq::IteratorRandom;

const CONFIG: &str = "snapclone.toml";
const REPO: &str = "--repo main --repo-config snapclone.toml";

/// Makes the repository and its configuration.
pub(super) fn set_up(cluster: &Cluster) -> Result<()> {
    let url = format!("file://{}", cluster.path("repository").display());
    let text = format!("mds = {:?}\n[[repository]]\nname = 'main'\nurl = {url:?}\n", cluster.mds());
    std::fs::write(cluster.path(CONFIG), text)?;
    cluster.ok(&["backup", "init", "--repo", &url]).map(drop)
}

/// What a client needs to open lazy volumes.
pub(super) fn repositories(cluster: &Cluster) -> Result<Repositories> {
    Ok(Repositories::load(&cluster.path(CONFIG))?)
}

impl Operator {
    /// Backs up a snapshot, or a volume that may be in use.
    pub(super) async fn back_up(&mut self) -> Result<()> {
        let path = self.volume();
        let number = self.model.named(&path);
        let (source, content) = if self.rng.random_bool(0.6) {
            (path, number.map(|number| self.model.volumes[&number].now.clone()))
        } else {
            let name = self.snapshot_of(&path);
            (format!("{path}@{name}"), self.content(&path, &name))
        };
        let text = format!("backup create {source} {REPO}");
        let made =
            self.command("backup create", &text, expected(content.is_some()), |_| ()).await?;
        if let (Some(answer), Some(volume), Some(content)) = (made, number, content)
            && let Some(id) = answer["backup"].as_str()
        {
            self.model.backups.insert(id.to_owned(), Backup { volume, content });
        }
        Ok(())
    }

    fn backup(&mut self) -> Option<(String, Backup)> {
        let (id, backup) = self.model.backups.iter().choose(&mut self.rng)?;
        Some((id.clone(), backup.clone()))
    }

    /// Removes a backup, unless a clone's backup needs it, and collects its blocks.
    pub(super) async fn remove_backup(&mut self) -> Result<()> {
        let Some((id, _)) = self.backup() else { return self.back_up().await };
        if self.ogee(&words(&format!("backup rm {id} {REPO} --json")))?.0 != Some(false) {
            self.model.backups.remove(&id);
        }
        let text = format!("backup gc --abandon-after 0 {REPO}");
        self.command("backup gc", &text, expected(true), |_| ()).await.map(drop)
    }

    /// A name gives a backup of its volume or of that one's origins, or it is refused.
    pub(super) fn find_backups_by_name(&mut self) -> Result<()> {
        for (number, disk) in self.model.volumes.clone() {
            let text = format!("backup verify {} {REPO} --json", disk.path);
            let (Some(true), answer) = self.ogee(&words(&text))? else { continue };
            self.report.commands.entry("backup verify").or_default().0 += 1;
            let id = answer["backup"].as_str().context("a backup's id")?;
            let Some(found) = self.model.backups.get(id) else { continue };
            let origin = |volume: &u64| self.model.origins.get(volume).copied();
            let is_own = std::iter::successors(Some(number), origin).any(|v| v == found.volume);
            ensure!(is_own, "{} leads to backup {id} of another volume", disk.path);
        }
        Ok(())
    }

    /// Restores a backup as a new volume or in place, eagerly or lazily.
    pub(super) async fn restore(&mut self) -> Result<()> {
        let Some((id, backup)) = self.backup() else { return self.back_up().await };
        let is_lazy = self.rng.random_bool(0.25);
        let command = format!("restore {id} {REPO}{}", if is_lazy { " --lazy" } else { "" });
        let path = if self.rng.random_bool(0.6) {
            self.restore_in_place(&command, backup).await?
        } else {
            self.restore_new(&command, backup).await?
        };
        if is_lazy {
            self.change_at(&path).await?;
            self.compare().await?;
            self.hydrate().await?;
        }
        Ok(())
    }

    /// A backup may come back in any pool and for any tenant. Returns the path.
    async fn restore_new(&mut self, command: &str, backup: Backup) -> Result<String> {
        let path = self.name();
        let content = Content { pool: self.pool(), ..backup.content };
        let text = format!("{command} {path} --pool {}", content.pool);
        let effect = |model: &mut Model| {
            model.add(&path, content.clone());
            model.origins.insert(model.next, backup.volume);
        };
        self.command("restore", &text, expected(self.model.named(&path).is_none()), effect).await?;
        Ok(path)
    }

    /// Mostly into the backup's own volume, which has much in common with it. Returns the path.
    async fn restore_in_place(&mut self, command: &str, backup: Backup) -> Result<String> {
        let path = match self.model.volumes.get(&backup.volume) {
            Some(disk) if self.rng.random_bool(0.7) => disk.path.clone(),
            _ => self.volume(),
        };
        self.change_at(&path).await?;
        if self.rng.random_bool(0.8)
            && let Some(client) = self.model.named(&path).and_then(|n| self.clients.remove(&n))
        {
            self.history.push(format!("the guest of {path} shuts down"));
            client.detach().await?;
        }
        let text = format!("{command} {} --replace", self.by_id_or_name(&path).await?);
        let free = self.model.named(&path).filter(|number| !self.clients.contains_key(number));
        let Some(number) = free else {
            self.command("restore in place", &text, expected(false), |_| ()).await?;
            return Ok(path);
        };
        let before = self.model.volumes[&number].clone();
        let content = Content { pool: before.now.pool, ..backup.content };
        let effect =
            |model: &mut Model| model.volumes.entry(number).or_default().now = content.clone();
        let done = self.command("restore in place", &text, expected(true), effect).await?;
        let after = self.sdk.mds().stat_volume(m::StatVolumeRequest { path: path.clone() }).await?;
        ensure!(after.id == before.id, "{path} has a new id");
        if let Some(undo) = done.as_ref().and_then(|answer| answer["undo"].as_str()) {
            self.model.deleted_snapshots.push((number, undo.to_owned(), before.now));
        }
        Ok(path)
    }

    /// Runs a snapclone until no volume is lazy. That needs all replicas.
    async fn hydrate(&mut self) -> Result<()> {
        self.cluster.revive()?;
        self.dead = None;
        self.history.push("all daemons run, and a snapclone hydrates".to_owned());
        let _snapclone = self.cluster.spawn(&["snapclone", "--config", CONFIG])?;
        let watchdog = Watchdog::new("the hydration");
        let mds = self.sdk.mds();
        while !mds.list_backup_parents(Default::default()).await?.parents.is_empty() {
            watchdog.check()?;
            tokio::time::sleep(super::POLL).await;
        }
        Ok(())
    }
}
