//! Computes a host's configuration files for `ogee setup`. Planning is pure: text in, text out.
//!
//! In an existing file, only the lines that the request concerns are changed. A list of MDS nodes
//! only grows, except for a new MDS or new addresses. The daemon's own parser validates each new
//! text before anything is written.

use crate::Result;
use ogee_chunkserver::ChunkserverConfig;
use ogee_chunkserver::daemon::DiskPlacement;
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::text::read_if_exists;
use ogee_client::discovery::{METRICS_VARIABLE, NODES_FILE};
use ogee_common::name::check_name;
use ogee_mds::{MdsConfig, PeerConfig};
use ogee_network::net::Address;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub(super) const MDS_PORT: u16 = 7000;
/// Port of a host's first chunkserver; the others count up from it.
const CHUNKSERVER_PORT: u16 = 7100;
const MDS_UNIT: &str = "ogee-mds";
const MDS_VARIABLE: &str = "OGEE_MDS";
/// Stands for `ogee daemon host --nvme-listen`.
const NVME_VARIABLE: &str = "OGEE_NVME";
/// Default replica count of a pool.
const REPLICAS: usize = 3;
const MDS_FILE: &str = "mds.toml";
const MDS_DIR: &str = "/var/lib/ogee/mds";
/// The client configuration: see `client-sdk/engine/src/discovery/host_conf.rs`.
pub(super) const CLIENT_FILE: &str = "client.conf";
const CHUNKSERVER_DIR: &str = "chunkserver";

/// A chunkserver to be set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    /// Name of the systemd unit instance and of the configuration file.
    name: String,
    pub(super) data_dir: PathBuf,
    /// Where the disk belonged in the cluster, if it has been used before.
    pub(super) former: Option<DiskPlacement>,
    /// See [`ChunkserverConfig::drive`].
    pub(super) drive: Option<String>,
}

impl Disk {
    /// A disk mounted at `dir`; `None` if the folder's name is not a valid instance name.
    pub(super) fn mounted(dir: &Path) -> Option<Self> {
        let name = dir.to_str().and(dir.file_name())?.to_str()?;
        check_name(name).ok()?;
        // Use a subfolder, so that it is missing when the disk is not mounted.
        Some(Self { name: name.to_owned(), data_dir: dir.join("ogee"), former: None, drive: None })
    }

    /// A folder on the system's disk.
    fn folder(number: usize) -> Self {
        let name = format!("disk{number}");
        Self { data_dir: Path::new("/var/lib/ogee").join(&name), name, former: None, drive: None }
    }
}

#[derive(Debug, Clone)]
pub(super) struct SetupRequest {
    pub(super) address: Address,
    pub(super) host: String,
    /// The host's zone, if it was named.
    pub(super) zone: Option<String>,
    /// `zone` applies only to `disks`, even if the host's other disks share one zone.
    pub(super) keeps_other_zones: bool,
    /// The pool of `disks`, if it was named.
    pub(super) pool: Option<String>,
    /// The ports that the cluster's chunkservers have at this address. A new disk must not get one,
    /// because the MDS would take it for the old disk with its file system not mounted.
    pub(super) registered_ports: Vec<u16>,
    /// Move the daemons to `address`. A non-empty `join` then replaces the list of other MDS nodes.
    pub(super) changes_address: bool,
    /// Give each new chunkserver its own zone.
    pub(super) one_host: bool,
    /// Give the host only an MDS node.
    pub(super) arbiter: bool,
    /// Make this host's MDS node the only one of a new MDS.
    pub(super) new_mds: bool,
    /// Other hosts that run an MDS node.
    pub(super) join: Vec<Address>,
    /// Disks that are mounted.
    pub(super) disks: Vec<Disk>,
    /// The folder of the daemons' certificate; `None` without TLS.
    pub(super) tls: Option<PathBuf>,
}

/// The existing configuration files.
#[derive(Debug, Clone, Default)]
pub(super) struct HostFiles {
    mds: Option<String>,
    client: Option<String>,
    /// Keyed by instance name.
    chunkservers: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SetupPlan {
    /// Files that are new or change, relative to the configuration's folder.
    pub(super) write: Vec<(String, String)>,
    /// Folders that the daemons need.
    pub(super) folders: Vec<PathBuf>,
    /// The units of this host.
    pub(super) units: Vec<String>,
    /// If the request names disks: the units of the other disks.
    pub(super) bystanders: Vec<String>,
    /// Whether any of `units` is new.
    pub(super) new_units: bool,
    /// All MDS nodes that this host knows of.
    pub(super) nodes: Vec<Address>,
    /// The peers that this host's MDS node had before the change.
    pub(super) former_nodes: Vec<Address>,
    /// Whether the host had no configuration of an MDS node.
    pub(super) is_new_host: bool,
    /// The data folder of its MDS node.
    pub(super) mds_dir: PathBuf,
    /// The data folders of all its chunkservers.
    pub(super) data_dirs: Vec<PathBuf>,
    /// The units whose new settings need a restart, and where they have listened so far.
    pub(super) restarts: Vec<(String, Address)>,
    /// The chunkservers that change their zone: where each has listened so far, and its new zone.
    pub(super) new_zones: Vec<(Address, String)>,
}

impl HostFiles {
    pub(super) fn mds_config(&self) -> Result<Option<MdsConfig>> {
        self.mds.as_deref().map(read_mds).transpose()
    }

    /// The configurations of all chunkservers, by instance name.
    pub(super) fn chunkserver_configs(&self) -> Result<BTreeMap<String, ChunkserverConfig>> {
        let read = |(name, text): (&String, &String)| {
            Ok((name.clone(), read_chunkserver(&chunkserver_path(name), text)?))
        };
        self.chunkservers.iter().map(read).collect()
    }

    pub(super) fn has_chunkserver_named(&self, name: &std::ffi::OsStr) -> bool {
        name.to_str().is_some_and(|name| self.chunkservers.contains_key(name))
    }

    /// The instance name and configuration of the disk with this mount point or data folder.
    pub(super) fn disk_at(&self, dir: &Path) -> Result<Option<(&str, ChunkserverConfig)>> {
        for (name, text) in &self.chunkservers {
            let config = read_chunkserver(&chunkserver_path(name), text)?;
            if config.data_dir == dir || config.data_dir == dir.join("ogee") {
                return Ok(Some((name, config)));
            }
        }
        Ok(None)
    }

    /// Reads the files in `dir`, skipping missing ones.
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let mut chunkservers = BTreeMap::new();
        if let Ok(entries) = std::fs::read_dir(dir.join(CHUNKSERVER_DIR)) {
            for path in entries.flatten().map(|entry| entry.path()) {
                let name = path.file_stem().and_then(|name| name.to_str());
                if let (Some(name), true) = (name, path.extension().is_some_and(|e| e == "toml"))
                    && let Some(text) = read_if_exists(&path)?
                {
                    chunkservers.insert(name.to_owned(), text);
                }
            }
        }
        let mds = read_if_exists(&dir.join(MDS_FILE))?;
        let client = read_if_exists(&dir.join(CLIENT_FILE))?;
        Ok(Self { mds, client, chunkservers })
    }
}

impl SetupRequest {
    /// Whether the lists of MDS nodes lose the addresses that are not named any more.
    const fn replaces_nodes(&self) -> bool {
        self.new_mds || self.changes_address
    }

    /// The listen address for a daemon that has listened at `old` so far. If the host's address
    /// changes, the daemon keeps its port.
    fn listen_for(&self, old: &Address) -> Address {
        if self.changes_address { self.address.with_port(old.port()) } else { old.clone() }
    }

    /// Like `listen_for`, for the metrics or gateway address of a daemon that listened at `old`. An
    /// address on another network is kept.
    fn beside(&self, old: &Address, present: Option<&Address>) -> Option<Address> {
        present.map(|it| if it.host() == old.host() { self.listen_for(it) } else { it.clone() })
    }
}

/// Decides what to write. Fails if an existing file is invalid or conflicts with the request.
pub(super) fn plan(request: &SetupRequest, files: &HostFiles) -> Result<SetupPlan> {
    let former = files.mds_config()?;
    let (mds_text, nodes) = mds_file(request, files.mds.as_deref())?;
    let mds = read_mds(&mds_text)?;
    let mut write = vec![];
    let mut keep = |file: &str, present: Option<&String>, text: String| {
        write.extend((present != Some(&text)).then(|| (file.to_owned(), text)));
    };
    keep(MDS_FILE, files.mds.as_ref(), mds_text);
    let mut client = client_file(&nodes, files.client.as_deref(), request.replaces_nodes())?;
    if let Some((old, gateway)) = former.as_ref().zip(nvme_gateway(&client))
        && let Some(Address::Ip(moved)) = request.beside(&old.listen, Some(&gateway.into()))
    {
        client = with_nvme_gateway(&client, Some(moved));
    }
    keep(CLIENT_FILE, files.client.as_ref(), with_metrics(&client, None, &request.address));
    let changed = former.iter().filter(|old| old.listen != mds.listen);
    let mut restarts: Vec<_> =
        changed.map(|old| (MDS_UNIT.to_owned(), old.listen.clone())).collect();

    let mut known = files.chunkserver_configs()?;
    let has_one_zone = zones_of(&known).len() == 1;
    let named =
        known.values().filter(|it| request.disks.iter().any(|disk| disk.data_dir == it.data_dir));
    let named_drives = Vec::from_iter(named.map(|config| config.drive.clone()));
    let mut new_zones = vec![];
    for (name, config) in &mut known {
        let mut wanted = changed_chunkserver(request, config, has_one_zone, &named_drives);
        if wanted != *config {
            restarts.push((chunkserver_unit(name), config.listen.clone()));
        }
        if wanted.zone != config.zone {
            new_zones.push((config.listen.clone(), wanted.zone.clone()));
        }
        let kept = if request.replaces_nodes() { &[] } else { &config.mds[..] };
        wanted.mds = adding(kept, nodes.iter().cloned());
        let file = chunkserver_path(name);
        let present = &files.chunkservers[name];
        keep(&file, Some(present), edited(&file, present, config, &wanted)?);
        *config = wanted;
    }
    let mut folders: Vec<PathBuf> =
        request.disks.iter().map(|disk| disk.data_dir.clone()).collect();
    let others =
        known.iter().filter(|(_, it)| !folders.is_empty() && !folders.contains(&it.data_dir));
    let bystanders = others.map(|(name, _)| chunkserver_unit(name)).collect();
    for disk in new_disks(request, &known, former.is_none())? {
        let file = chunkserver_path(&disk.name);
        let zone = zone(request, &disk, &known, files.chunkservers.is_empty())?;
        require_zone_of_drive(&disk, &zone, &known)?;
        let text = chunkserver_file(request, &disk, &zone, &known, &nodes);
        known.insert(disk.name, read_chunkserver(&file, &text)?);
        keep(&file, None, text);
        if !folders.contains(&disk.data_dir) {
            folders.push(disk.data_dir);
        }
    }
    if request.one_host && known.len() < REPLICAS {
        return Err(fail::usage(format!(
            "--one-host keeps {REPLICAS} replicas: name {REPLICAS} disks, or none to use folders"
        )));
    }
    let chunkservers = known.keys().map(|name| chunkserver_unit(name));
    Ok(SetupPlan {
        write,
        folders,
        units: std::iter::once(MDS_UNIT.to_owned()).chain(chunkservers).collect(),
        bystanders,
        new_units: former.is_none() || request.new_mds || known.len() > files.chunkservers.len(),
        nodes,
        former_nodes: former.iter().flat_map(|mds| &mds.peers).map(|p| p.addr.clone()).collect(),
        is_new_host: former.is_none(),
        mds_dir: mds.data_dir,
        restarts,
        new_zones,
        data_dirs: known.into_values().map(|disk| disk.data_dir).collect(),
    })
}

pub(super) fn chunkserver_path(name: &str) -> String {
    format!("{CHUNKSERVER_DIR}/{name}.toml")
}

pub(super) fn chunkserver_unit(name: &str) -> String {
    format!("ogee-chunkserver@{name}")
}

/// The MDS's file, and the addresses of all MDS nodes, this host's first.
fn mds_file(request: &SetupRequest, present: Option<&str>) -> Result<(String, Vec<Address>)> {
    let is_first = request.join.iter().all(|addr| *addr == request.address);
    let fresh = format!(
        "# A node of the metadata service, written by `ogee setup`; yours to edit.\n\
         cluster = \"ogee\"\n{}data_dir = \"{MDS_DIR}\"\nlisten = \"{}\"\nbootstrap = true\n\
         # Nodes on other hosts. It notes later ones in nodes_file.\npeers = []\n\
         nodes_file = \"{NODES_FILE}\"\n{}",
        if is_first { "node = 1\n" } else { "" },
        request.address,
        tls_line(request)
    );
    let text = present.unwrap_or(&fresh);
    let config: MdsConfig = toml::from_str(text).or_usage(MDS_FILE)?;
    let old = &config.listen;
    if old.host() != request.address.host() && old.is_specific() && !request.changes_address {
        return Err(fail::conflict(format!(
            "{MDS_FILE} has listen = \"{old}\"; omit the address, or move this host to {} with \
             --change-address",
            request.address.host()
        )));
    }
    let own = request.address.with_port(old.port());
    let mut wanted = MdsConfig {
        listen: request.listen_for(old),
        metrics: request.beside(old, config.metrics.as_ref()),
        ..config.clone()
    };
    if request.new_mds {
        wanted = MdsConfig { node: 1, bootstrap: true, peers: vec![], ..wanted };
    } else if request.changes_address {
        let is_own =
            |peer: &PeerConfig| peer.addr == *old || (peer.id != 0 && peer.id == config.node);
        wanted.peers.retain(|peer| request.join.is_empty() && !is_own(peer));
    }
    for addr in request.join.iter().filter(|addr| **addr != own) {
        if wanted.peers.iter().all(|peer| peer.addr != *addr) {
            wanted.peers.push(PeerConfig { id: 0, addr: addr.clone() });
        }
    }
    let nodes = adding(&[own], wanted.peers.iter().map(|peer| peer.addr.clone()));
    Ok((edited(MDS_FILE, text, &config, &wanted)?, nodes))
}

/// Edits `text`, which parses as `present`, so that it parses as `wanted`. Only the lines that
/// differ are changed.
fn edited<C>(file: &str, text: &str, present: &C, wanted: &C) -> Result<String>
where
    C: Serialize + DeserializeOwned + PartialEq,
{
    let old = toml::Table::try_from(present).or_failure(file)?;
    let new = toml::Table::try_from(wanted).or_failure(file)?;
    let mut text = text.to_owned();
    let mut changes = vec![];
    for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        if old.get(key) != new.get(key) {
            let line = new.get(key).map(|value| format!("{key} = {value}"));
            text = with_line(&text, key, line.as_deref());
            changes.push(line.unwrap_or_else(|| format!("no {key}")));
        }
    }
    if !toml::from_str::<C>(&text).is_ok_and(|read| read == *wanted) {
        return Err(fail::conflict(format!(
            "{file} has to be changed by hand: {}",
            changes.join("; ")
        )));
    }
    Ok(text)
}

/// The TLS setting as a dotted key and not a TOML table, so that people can append top-level
/// settings to the file.
fn tls_line(request: &SetupRequest) -> String {
    let dir = request.tls.as_ref().map(|dir| toml::Value::from(dir.display().to_string()));
    dir.map_or(String::new(), |dir| format!("tls.dir = {dir}\n"))
}

fn read_mds(text: &str) -> Result<MdsConfig> {
    let wrong = |why: &dyn std::fmt::Display| fail::usage(format!("{MDS_FILE}: {why}"));
    let config: MdsConfig = toml::from_str(text).map_err(|e| wrong(&e))?;
    config.validate().map_err(|e| wrong(&e))?;
    Ok(config)
}

fn read_chunkserver(file: &str, text: &str) -> Result<ChunkserverConfig> {
    let wrong = |why: &dyn std::fmt::Display| fail::usage(format!("{file}: {why}"));
    let config: ChunkserverConfig = toml::from_str(text).map_err(|e| wrong(&e))?;
    config.validate().map_err(|e| wrong(&e))?;
    Ok(config)
}

fn mds_text(nodes: &[Address]) -> String {
    let nodes: Vec<String> = nodes.iter().map(|addr| format!("\"{addr}\"")).collect();
    format!("[{}]", nodes.join(", "))
}

/// Appends `more` to `list`, skipping duplicates.
fn adding(list: &[Address], more: impl Iterator<Item = Address>) -> Vec<Address> {
    let mut all = list.to_vec();
    for addr in more {
        if !all.contains(&addr) {
            all.push(addr);
        }
    }
    all
}

/// What follows `key =` in a line.
fn value_of<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    Some(line.trim().strip_prefix(key)?.trim_start().strip_prefix('=')?.trim())
}

/// Replaces, removes or adds the line that sets `key`. A new line goes before the first table.
fn with_line(text: &str, key: &str, new: Option<&str>) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    let end = lines.iter().position(|line| line.starts_with('[')).unwrap_or(lines.len());
    let old = lines[..end].iter().rposition(|line| value_of(line, key).is_some());
    lines.splice(old.map_or(end..end, |at| at..at + 1), new);
    lines.join("\n") + "\n"
}

/// The MDS nodes in the clients' file.
pub(super) fn client_nodes(text: &str) -> Vec<Address> {
    let list = text.lines().rev().find_map(|line| value_of(line, MDS_VARIABLE)).unwrap_or_default();
    list.trim_matches(['"', '\'']).split(',').flat_map(|addr| addr.trim().parse()).collect()
}

/// The new text of `client.conf`. With `replaces`, it keeps no MDS nodes other than `nodes`.
pub(super) fn client_file(
    nodes: &[Address],
    present: Option<&str>,
    replaces: bool,
) -> Result<String> {
    let list =
        |nodes: &[Address]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let present = present.unwrap_or("# The cluster of this host, for `ogee` and its units.\n");
    let named = client_nodes(present);
    if !replaces && !named.is_empty() && !named.iter().any(|addr| nodes.contains(addr)) {
        // A name may stand for any of the addresses, so leave the line alone.
        if named.iter().chain(nodes).any(Address::is_name) {
            return Ok(present.to_owned());
        }
        return Err(fail::conflict(format!(
            "{CLIENT_FILE} names another cluster, {}: remove the line {MDS_VARIABLE}= first",
            list(&named)
        )));
    }
    let all = adding(if replaces { &[] } else { &named }, nodes.iter().cloned());
    if all == named {
        return Ok(present.to_owned());
    }
    Ok(with_line(present, MDS_VARIABLE, Some(&format!("{MDS_VARIABLE}={}", list(&all)))))
}

/// Switches the metrics in the clients' file on or off. If they are on, they follow `address`.
pub(super) fn with_metrics(text: &str, wanted: Option<bool>, address: &Address) -> String {
    let is_on = text.lines().any(|line| value_of(line, METRICS_VARIABLE).is_some());
    let line = format!("{METRICS_VARIABLE}={}", address.host());
    with_line(text, METRICS_VARIABLE, wanted.unwrap_or(is_on).then_some(&line))
}

/// Where the clients' file lets the host daemon serve NVMe/TCP.
pub(super) fn nvme_gateway(text: &str) -> Option<SocketAddr> {
    text.lines().rev().find_map(|line| value_of(line, NVME_VARIABLE))?.parse().ok()
}

pub(super) fn with_nvme_gateway(text: &str, listen: Option<SocketAddr>) -> String {
    let line = listen.map(|listen| format!("{NVME_VARIABLE}={listen}"));
    with_line(text, NVME_VARIABLE, line.as_deref())
}

/// The new settings of an existing chunkserver, as far as they need a restart.
fn changed_chunkserver(
    request: &SetupRequest,
    old: &ChunkserverConfig,
    has_one_zone: bool,
    named_drives: &[Option<String>],
) -> ChunkserverConfig {
    let is_named = request.disks.iter().any(|disk| disk.data_dir == old.data_dir);
    // On a host with several zones, `--disk` with `--zone` is only about that disk.
    let is_for_all = !request.keeps_other_zones && (has_one_zone || request.disks.is_empty());
    // Naming one partition that is already configured changes the zone of all chunkservers on its
    // drive.
    let is_on_named_drive = old.drive.is_some() && named_drives.contains(&old.drive);
    let zone = request.zone.as_ref().filter(|_| is_named || is_on_named_drive || is_for_all);
    ChunkserverConfig {
        listen: request.listen_for(&old.listen),
        metrics: request.beside(&old.listen, old.metrics.as_ref()),
        zone: zone.unwrap_or(&old.zone).clone(),
        pool: request.pool.as_ref().filter(|_| is_named).unwrap_or(&old.pool).clone(),
        ..old.clone()
    }
}

/// The disks that have no file yet.
fn new_disks(
    request: &SetupRequest,
    known: &BTreeMap<String, ChunkserverConfig>,
    is_new_host: bool,
) -> Result<Vec<Disk>> {
    if request.arbiter && !known.is_empty() {
        return Err(fail::conflict(
            "this host has chunkservers; run this command on a third machine, or omit --arbiter",
        ));
    }
    if request.arbiter && is_new_host && request.join.is_empty() {
        return Err(fail::usage(
            "an arbiter joins a cluster; add --token TOKEN from a storage host: ogee access invite \
             storage",
        ));
    }
    if request.disks.is_empty() {
        // A host whose last disk was removed must not get a folder on its system disk.
        let needs_one = is_new_host && !request.arbiter;
        let folders = if request.one_host { REPLICAS } else { usize::from(needs_one) };
        return Ok((1..=folders).filter(|_| known.is_empty()).map(Disk::folder).collect());
    }
    let mut new: Vec<Disk> = vec![];
    for disk in &request.disks {
        if known.values().any(|config| config.data_dir == disk.data_dir) || new.contains(disk) {
            continue;
        }
        if known.contains_key(&disk.name) || new.iter().any(|other| other.name == disk.name) {
            let name = &disk.name;
            let dir = disk.data_dir.display();
            let text =
                format!("{dir}: another disk is called {name}; mount this one under another name");
            return Err(fail::conflict(text));
        }
        new.push(disk.clone());
    }
    Ok(new)
}

/// The file of a new chunkserver.
fn chunkserver_file(
    request: &SetupRequest,
    disk: &Disk,
    zone: &str,
    known: &BTreeMap<String, ChunkserverConfig>,
    nodes: &[Address],
) -> String {
    let mut taken: BTreeSet<u16> = known.values().map(|config| config.listen.port()).collect();
    taken.extend(&request.registered_ports);
    let port = (CHUNKSERVER_PORT..).find(|port| !taken.contains(port)).unwrap_or(CHUNKSERVER_PORT);
    let listen = request.address.with_port(port);
    let data_dir = toml::Value::from(disk.data_dir.display().to_string());
    // Reuse the host name of the other disks, even if the machine was renamed, because disks that
    // stop together must have the same host.
    let host = known.values().next().map_or(&request.host, |other| &other.host);
    let pool = request.pool.as_ref().or(disk.former.as_ref().map(|former| &former.pool));
    format!(
        "# The chunkserver of one disk, written by `ogee setup`; yours to edit.\n\
         data_dir = {data_dir}\n{}listen = \"{listen}\"\nmds = {}\n\
         # No two replicas of the same data are in one zone.\n\
         zone = \"{zone}\"\nhost = \"{host}\"\n{}{}{}",
        if request.disks.is_empty() { "" } else { "require_data_dir = true\n" },
        mds_text(nodes),
        disk.drive.as_ref().map_or(String::new(), |drive| format!("drive = \"{drive}\"\n")),
        pool.map_or(String::new(), |pool| format!("pool = \"{pool}\"\n")),
        tls_line(request)
    )
}

/// Refuses a second zone for one drive, which could then get two replicas of the same data.
fn require_zone_of_drive(
    disk: &Disk,
    zone: &str,
    known: &BTreeMap<String, ChunkserverConfig>,
) -> Result<()> {
    let mut on_drive = known.values().filter(|it| it.drive.is_some() && it.drive == disk.drive);
    let Some(other) = on_drive.find(|other| other.zone != zone) else { return Ok(()) };
    Err(fail::conflict(format!(
        "the new disk is on the same drive as {}, so they would fail together; use --zone {}, or \
         for a trial on one host --one-host",
        other.data_dir.display(),
        other.zone
    )))
}

fn zones_of(disks: &BTreeMap<String, ChunkserverConfig>) -> BTreeSet<&String> {
    disks.values().map(|config| &config.zone).collect()
}

/// Chooses a new disk's zone. All disks of a host share one, unless the host is the whole cluster.
/// `is_bare` says that the host has no chunkserver configuration yet, perhaps because it was
/// reinstalled.
fn zone(
    request: &SetupRequest,
    disk: &Disk,
    known: &BTreeMap<String, ChunkserverConfig>,
    is_bare: bool,
) -> Result<String> {
    if request.one_host {
        return Ok(format!("{}-{}", request.host, disk.name));
    }
    if let Some(zone) = &request.zone {
        return Ok(zone.clone());
    }
    let mut formers = std::iter::once(disk).chain(&request.disks).flat_map(|disk| &disk.former);
    if is_bare && let Some(former) = formers.find(|former| former.host == request.host) {
        return Ok(former.zone.clone());
    }
    let zones = zones_of(known);
    match (zones.first(), zones.len()) {
        (None, _) => Ok(request.host.clone()),
        (Some(zone), 1) => Ok((*zone).clone()),
        _ => {
            let text = "the disks of this host are in several zones; use --zone NAME, or \
                        --one-host for a zone of its own";
            Err(fail::usage(text))
        }
    }
}

/// Looks up a user's uid and gid in passwd(5) text.
pub(super) fn ids_of(users: &str, name: &str) -> Option<(u32, u32)> {
    users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let ids = (fields.get(2)?.parse().ok()?, fields.get(3)?.parse().ok()?);
        (fields.first() == Some(&name)).then_some(ids)
    })
}

#[cfg(test)]
mod tests;
