//! The operator's backups and restores.
//!
//! Invariants: a backup keeps its content, whatever happens to its volume and to other backups. A
//! volume's name never leads to the backup of an unrelated volume. A restore in place keeps the id,
//! and can be undone.

use super::model::{Backup, Content, Model};
use super::steps::{expected, words};
use super::{Operator, Report};
use anyhow::{Context, Result, ensure};
use ogee_proto::mds as m;
use ogee_snapclone::{BackupDevice, Repositories};
use ogee_test_support::wait::Watchdog;
use ogee_testkit::cluster::Cluster;
use rand::RngExt;
use rand::seq::IndexedRandom;

pub(super) const CONFIG: &str = "snapclone.toml";
const REPO: &str = "--repo main --repo-config snapclone.toml";

#[derive(Debug, Clone, Copy)]
struct RestoreKind {
    /// In the report.
    name: &'static str,
    is_lazy: bool,
    in_place: bool,
}

impl RestoreKind {
    fn command(self, backup: &Backup) -> String {
        format!("backup restore {} {REPO}{}", backup.id, if self.is_lazy { " --lazy" } else { "" })
    }
}

const RESTORE_KINDS: [RestoreKind; 4] = [
    RestoreKind { name: "restore in place", is_lazy: false, in_place: true },
    RestoreKind { name: "restore", is_lazy: false, in_place: false },
    RestoreKind { name: "lazy in place", is_lazy: true, in_place: true },
    RestoreKind { name: "lazy restore", is_lazy: true, in_place: false },
];

impl Report {
    /// The successes of the kind of restore that has fewest.
    pub fn restores_of_each_kind(&self) -> u32 {
        self.successes(self.rarest_restore())
    }

    fn rarest_restore(&self) -> RestoreKind {
        RESTORE_KINDS.into_iter().min_by_key(|kind| self.successes(*kind)).expect("there are four")
    }

    fn successes(&self, kind: RestoreKind) -> u32 {
        self.commands.get(kind.name).map_or(0, |(done, _)| *done)
    }
}

/// Makes the repository and its configuration.
pub(super) fn set_up(cluster: &mut Cluster) -> Result<()> {
    let url = format!("file://{}", cluster.path("repository").display());
    let text = format!("mds = {:?}\n[[repository]]\nname = 'main'\nurl = {url:?}\n", cluster.mds());
    let listen = format!("mirror_listen = '{}'\n", cluster.reserve_addr()?);
    std::fs::write(cluster.path(CONFIG), listen + &text)?;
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
        let snapshot = self.rng.random_bool(0.4).then(|| self.snapshot_of(&path));
        self.back_up_at(&path, snapshot).await
    }

    /// Also compares every page of the new backup.
    async fn back_up_at(&mut self, path: &str, snapshot: Option<String>) -> Result<()> {
        let number = self.model.named(path);
        let (source, content) = match snapshot {
            None => (path.to_owned(), number.map(|number| self.model.volumes[&number].now.clone())),
            Some(name) => (format!("{path}@{name}"), self.content(path, &name)),
        };
        let text = format!("backup create {source} {REPO}");
        let made =
            self.command("backup create", &text, expected(content.is_some()), |_| ()).await?;
        if let (Some(answer), Some(volume), Some(content)) = (made, number, content)
            && let Some(id) = answer["backup"].as_str()
        {
            let all = repositories(&self.cluster)?;
            let repo = all.location("main").context("the repository")?.open().await?;
            let device =
                BackupDevice::open(repo.clone(), repo.find(id).await?, self.sdk.keys()).await?;
            self.report.pages += content.compare(&device, &format!("backup {id}")).await?;
            self.model.backups.push(Backup { id: id.to_owned(), volume, content });
        }
        Ok(())
    }

    fn backup(&mut self) -> Option<Backup> {
        self.model.backups.choose(&mut self.rng).cloned()
    }

    /// Removes a backup, unless a clone's backup needs it, and collects its blocks.
    pub(super) async fn remove_backup(&mut self) -> Result<()> {
        let Some(Backup { id, .. }) = self.backup() else { return self.back_up().await };
        if self.ogee(&words(&format!("backup rm {id} {REPO} --json")))?.0 != Some(false) {
            self.model.backups.retain(|backup| backup.id != id);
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
            let Some(found) = self.model.backups.iter().find(|it| it.id == id) else { continue };
            let origin = |volume: &u64| self.model.origins.get(volume).copied();
            let is_own = std::iter::successors(Some(number), origin).any(|v| v == found.volume);
            ensure!(is_own, "{} leads to backup {id} of another volume", disk.path);
        }
        Ok(())
    }

    /// Restores a backup, and then changes and backs up the result. The kinds take turns.
    pub(super) async fn restore(&mut self) -> Result<()> {
        let Some(backup) = self.backup() else { return self.back_up().await };
        let kind = self.report.rarest_restore();
        let path = if kind.in_place {
            self.restore_in_place(kind, backup).await?
        } else {
            self.restore_new(kind, backup).await?
        };
        self.compare().await?;
        self.change_at(&path).await?;
        self.back_up_at(&path, None).await?;
        if kind.is_lazy {
            self.compare().await?;
            self.hydrate().await?;
        }
        Ok(())
    }

    /// A backup may come back in any pool and for any tenant. Returns the path.
    async fn restore_new(&mut self, kind: RestoreKind, backup: Backup) -> Result<String> {
        let command = kind.command(&backup);
        let path = self.name();
        let content = Content { pool: self.pool(), ..backup.content };
        let text = format!("{command} {path} --pool {}", content.pool);
        let effect = |model: &mut Model| {
            model.add(&path, content.clone());
            model.origins.insert(model.next, backup.volume);
        };
        self.command(kind.name, &text, expected(self.model.named(&path).is_none()), effect).await?;
        Ok(path)
    }

    /// Mostly into the backup's own volume, which has much in common with it. Returns the path.
    async fn restore_in_place(&mut self, kind: RestoreKind, backup: Backup) -> Result<String> {
        let command = kind.command(&backup);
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
        let has_its_key = |n: &_| self.model.volumes[n].now.data_key == backup.content.data_key;
        let Some(number) = free.filter(has_its_key) else {
            self.command(kind.name, &text, expected(false), |_| ()).await?;
            return Ok(path);
        };
        let before = self.model.volumes[&number].clone();
        let content = Content { pool: before.now.pool, ..backup.content };
        let effect =
            |model: &mut Model| model.volumes.entry(number).or_default().now = content.clone();
        let done = self.command(kind.name, &text, expected(true), effect).await?;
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
        self.revive_pair()?;
        self.history.push("all daemons run, and a snapclone hydrates".to_owned());
        let _snapclone = self.cluster.spawn(&["daemon", "snapclone", "--config", CONFIG])?;
        let watchdog = Watchdog::new("the hydration");
        let mds = self.sdk.mds();
        while !mds.list_backup_parents(Default::default()).await?.parents.is_empty() {
            watchdog.check()?;
            tokio::time::sleep(super::POLL).await;
        }
        Ok(())
    }
}
