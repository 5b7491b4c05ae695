//! `ogee volume ls`. It asks for usage only with `--sort`, because that costs more in a large
//! cluster than one folder does.

use crate::output::{Table, counted, date};
use crate::usage::{self, SortKey, UsageRow};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_common::size::ByteLen;
use ogee_reports::usage::{Usage, UsageView};
use ogee_sdk::{Client, ErrorKind, ListOptions, MirrorRole, VolumeInfo};
use serde::Serialize;

pub(crate) const HELP: &str = "\
Examples:
  ogee volume ls
  ogee volume ls tenant-a -r --json
  ogee volume ls --sort stored -n 10     # the ten that take the most space
  ogee volume ls tenant-a --sort load

`ogee top --help` explains the columns of a sorted list.";

#[derive(Debug, Clone, Args)]
pub(crate) struct LsArgs {
    /// The folder; by default the root
    #[arg(value_parser = names::folder, default_value = "", hide_default_value = true)]
    folder: String,
    /// Include subfolders
    #[arg(short, long)]
    recursive: bool,
    /// Only volumes with this label, also in subfolders
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    label: Vec<(String, String)>,
    /// Show load and space, with the most first; includes subfolders
    #[arg(long, value_name = "KEY")]
    sort: Option<SortKey>,
    /// Show at most this many volumes
    #[arg(long, short = 'n', value_name = "N", requires = "sort")]
    limit: Option<usize>,
}

#[derive(Debug, Serialize)]
struct Entry {
    folder: bool,
    #[serde(flatten)]
    content: EntryContent,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<UsageView>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum EntryContent {
    Folder { path: String },
    Volume(Box<VolumeInfo>),
}

impl Entry {
    fn folder(path: String) -> Self {
        Self { folder: true, content: EntryContent::Folder { path }, usage: None }
    }

    fn volume(volume: VolumeInfo, usage: Option<UsageView>) -> Self {
        Self { folder: false, content: EntryContent::Volume(Box::new(volume)), usage }
    }

    fn parts(&self) -> impl Iterator<Item = &str> {
        match &self.content {
            EntryContent::Folder { path } => path.split('/'),
            EntryContent::Volume(volume) => volume.path.split('/'),
        }
    }
}

pub(crate) async fn run(context: &Context, client: &Client, args: LsArgs) -> Result<()> {
    let LsArgs { folder, recursive, label, sort, limit } = args;
    let is_search = !label.is_empty() || sort.is_some();
    let options = ListOptions::new().folder(&folder).shallow(!recursive && !is_search);
    let page = client.list_volumes(&options.labels(label)).await?;
    // The SDK lists a missing folder as empty. Report it instead, because a person has probably
    // made a typing error.
    if page.volumes.is_empty()
        && client.volume(&folder).await.is_err_and(|e| e.kind() == ErrorKind::NotFound)
    {
        let text = format!("there is no folder {folder:?}; see: ogee volume ls -r");
        return Err(fail::not_found(text));
    }
    if let Some(key) = sort {
        return ranking(context, page.volumes, key, limit.unwrap_or(usize::MAX)).await;
    }
    let folders = page.folders.into_iter().filter(|_| !is_search).map(Entry::folder);
    let volumes = page.volumes.into_iter().map(|volume| Entry::volume(volume, None));
    let mut entries: Vec<_> = folders.chain(volumes).collect();
    entries.sort_by(|a, b| a.parts().cmp(b.parts()));
    context.out.result(&entries, |entries| listing(entries))
}

async fn ranking(
    context: &Context,
    volumes: Vec<VolumeInfo>,
    key: SortKey,
    limit: usize,
) -> Result<()> {
    let usage = Usage::ask(&*context.mds()?).await.context("ask for load and space")?;
    if let Some(gap) = usage::gap(&usage) {
        context.out.warn(&gap);
    }
    let total = volumes.len();
    let mut all: Vec<_> = volumes.into_iter().map(|v| (UsageRow::volume(&v, &usage), v)).collect();
    all.sort_by(|(a, _), (b, _)| key.compare(a, b));
    all.truncate(limit);
    let mut table = Table::new(&usage::titles("NAME", "HOST"));
    all.iter().for_each(|(row, _)| table.row(row.cells()));
    let entries: Vec<_> =
        all.into_iter().map(|(row, v)| Entry::volume(v, Some(row.usage))).collect();
    context.out.result(&entries, |shown| {
        format!("{table}{}", usage::shown_of(shown.len(), total, "volume"))
    })
}

fn listing(volumes: &[Entry]) -> String {
    let mut table =
        Table::new(&["NAME", "SIZE", "SNAPSHOTS", "ATTACHED", "OWNER", "PARENT", "CREATED"]);
    for entry in volumes {
        let v = match &entry.content {
            EntryContent::Volume(volume) => volume,
            EntryContent::Folder { path } => {
                table.row([format!("{path}/")]);
                continue;
            }
        };
        let attached = match (v.attached, v.client_gone) {
            _ if v.mirror_role == Some(MirrorRole::Secondary) => "secondary",
            _ if v.mirror_role == Some(MirrorRole::Demoted) => "demoted",
            _ if v.nvme_export.is_some() => "nvme",
            _ if v.migration.is_some() => "migrating",
            (false, _) => "no",
            (true, false) => "yes",
            (true, true) => "gone",
        };
        table.row([
            v.path.clone(),
            ByteLen(v.size_bytes).to_string(),
            v.snapshots.to_string(),
            attached.to_owned(),
            v.owner.as_ref().map(|it| format!("{}:{}", it.kind, it.name)).unwrap_or_default(),
            v.parent.clone(),
            date(v.created_unix_ms),
        ]);
    }
    let count = volumes.iter().filter(|v| !v.folder).count();
    format!("{table}{}", counted(count, "volume"))
}
