//! Computes a host's configuration files for `ogee setup`. Planning is pure: text in, text out.
//!
//! In an existing file only the list of MDS nodes changes, and it only grows, except for a new MDS.
//! The daemon's own parser validates each new text before anything is written.

use crate::Result;
use crate::error::CliError;
use ogee_chunkserver::ChunkserverConfig;
use ogee_cli_support::fail;
use ogee_cli_support::text::read_if_exists;
use ogee_common::name::check_name;
use ogee_mds::{MdsConfig, PeerConfig};
use ogee_proto::net::Address;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(super) const MDS_PORT: u16 = 7000;
/// Port of a host's first chunkserver; the others count up from it.
const CHUNKSERVER_PORT: u16 = 7100;
/// Default replica count of a pool.
const REPLICAS: usize = 3;
const MDS_FILE: &str = "mds.toml";
const MDS_DIR: &str = "/var/lib/ogee/mds";
/// The client configuration: see `client-sdk/src/discovery/host_conf.rs`.
pub(super) const CLIENT_FILE: &str = "client.conf";
const CHUNKSERVER_DIR: &str = "chunkserver";

/// A chunkserver to be set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    /// Name of the systemd unit instance and of the configuration file.
    name: String,
    data_dir: PathBuf,
}

impl Disk {
    /// A disk mounted at `dir`; `None` if the folder's name is not a valid instance name.
    pub(super) fn mounted(dir: &Path) -> Option<Self> {
        let name = dir.to_str().and(dir.file_name())?.to_str()?;
        check_name(name).ok()?;
        // Use a subfolder, so that it is missing when the disk is not mounted.
        Some(Self { name: name.to_owned(), data_dir: dir.join("ogee") })
    }

    /// A folder on the system's disk.
    fn folder(number: usize) -> Self {
        let name = format!("disk{number}");
        Self { data_dir: Path::new("/var/lib/ogee").join(&name), name }
    }
}

#[derive(Debug, Clone)]
pub(super) struct SetupRequest {
    pub(super) address: Address,
    pub(super) host: String,
    /// The zone of new chunkservers, if it was named.
    pub(super) zone: Option<String>,
    /// Give each new chunkserver its own zone.
    pub(super) one_host: bool,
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
    /// Whether one of them is new.
    pub(super) new_units: bool,
    /// All MDS nodes that this host knows of.
    pub(super) nodes: Vec<Address>,
    /// The peers that its MDS node had before.
    pub(super) former_nodes: Vec<Address>,
    /// Whether the host had no configuration of an MDS node.
    pub(super) is_new_host: bool,
    /// The data folder of its MDS node.
    pub(super) mds_dir: PathBuf,
    /// The data folders of all its chunkservers.
    pub(super) data_dirs: Vec<PathBuf>,
}

impl HostFiles {
    pub(super) fn mds_config(&self) -> Result<Option<MdsConfig>> {
        self.mds.as_deref().map(read_mds).transpose()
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

/// Decides what to write. Fails if an existing file is invalid or conflicts with the request.
pub(super) fn plan(request: &SetupRequest, files: &HostFiles) -> Result<SetupPlan> {
    let mut write = vec![];
    let (mds, nodes) = mds_file(request, files.mds.as_deref())?;
    write.extend(mds.map(|text| (MDS_FILE.to_owned(), text)));
    let client = client_file(&nodes, files.client.as_deref(), request.new_mds)?;
    write.extend(client.map(|text| (CLIENT_FILE.to_owned(), text)));
    let mut known = BTreeMap::new();
    for (name, text) in &files.chunkservers {
        let file = chunkserver_path(name);
        let config = read_chunkserver(&file, text)?;
        if let Some(text) = with_mds(&file, text, &config, &nodes, request.new_mds)? {
            write.push((file, text));
        }
        known.insert(name.clone(), config);
    }
    let mut folders: Vec<PathBuf> =
        request.disks.iter().map(|disk| disk.data_dir.clone()).collect();
    for disk in new_disks(request, &known)? {
        let file = chunkserver_path(&disk.name);
        let text = chunkserver_file(request, &disk, &known, &nodes)?;
        known.insert(disk.name, read_chunkserver(&file, &text)?);
        write.push((file, text));
        if !folders.contains(&disk.data_dir) {
            folders.push(disk.data_dir);
        }
    }
    if request.one_host && known.len() < REPLICAS {
        return Err(fail::usage(format!(
            "--one-host keeps {REPLICAS} replicas: name {REPLICAS} disks, or none to use folders"
        )));
    }
    let chunkservers = known.keys().map(|name| format!("ogee-chunkserver@{name}"));
    let units = std::iter::once("ogee-mds".to_owned()).chain(chunkservers).collect();
    let former = files.mds_config()?;
    Ok(SetupPlan {
        write,
        folders,
        units,
        new_units: former.is_none() || request.new_mds || known.len() > files.chunkservers.len(),
        nodes,
        former_nodes: former.iter().flat_map(|mds| &mds.peers).map(|p| p.addr.clone()).collect(),
        is_new_host: former.is_none(),
        mds_dir: former.map_or_else(|| MDS_DIR.into(), |mds| mds.data_dir),
        data_dirs: known.into_values().map(|disk| disk.data_dir).collect(),
    })
}

fn chunkserver_path(name: &str) -> String {
    format!("{CHUNKSERVER_DIR}/{name}.toml")
}

/// The MDS's file if it is new or changes, and the addresses of all MDS nodes, this host's first.
fn mds_file(
    request: &SetupRequest,
    present: Option<&str>,
) -> Result<(Option<String>, Vec<Address>)> {
    let own = request.address.clone();
    let joined = request.join.iter().cloned();
    let Some(present) = present else {
        let others = adding(&[], joined.filter(|addr| *addr != own));
        let peers: Vec<PeerConfig> =
            others.iter().map(|addr| PeerConfig { id: 0, addr: addr.clone() }).collect();
        let first = if peers.is_empty() { "node = 1\n" } else { "" };
        let text = format!(
            "# A node of the metadata service, written by `ogee setup`; yours to edit.\n\
             cluster = \"ogee\"\n{first}data_dir = \"{MDS_DIR}\"\nlisten = \"{own}\"\n\
             bootstrap = true\n\
             # Nodes on other hosts.\npeers = {}\n{}",
            peers_text(&peers),
            tls_line(request)
        );
        read_mds(&text)?;
        return Ok((Some(text), adding(&[own], others.into_iter())));
    };
    let config = read_mds(present)?;
    if config.listen.host() != request.address.host() && config.listen.is_specific() {
        return Err(fail::conflict(format!(
            "{MDS_FILE} has listen = \"{}\", not {}: change it there first",
            config.listen,
            request.address.host()
        )));
    }
    let own = request.address.with_port(config.listen.port());
    if request.new_mds {
        return Ok((alone(present, config)?, vec![own]));
    }
    let named: Vec<Address> = config.peers.iter().map(|peer| peer.addr.clone()).collect();
    let nodes = adding(&[own], named.iter().cloned().chain(joined));
    let missing = nodes.iter().skip(1).filter(|addr| !named.contains(addr));
    let added: Vec<PeerConfig> =
        missing.map(|addr| PeerConfig { id: 0, addr: addr.clone() }).collect();
    if added.is_empty() {
        return Ok((None, nodes));
    }
    let peers: Vec<PeerConfig> = config.peers.iter().cloned().chain(added).collect();
    let wanted = MdsConfig { peers, ..config };
    let text = with_line(present, "peers", &peers_text(&wanted.peers));
    let text = text.filter(|text| read_mds(text).is_ok_and(|read| read == wanted));
    text.map(|text| (Some(text), nodes))
        .ok_or_else(|| by_hand(MDS_FILE, "peers", &peers_text(&wanted.peers)))
}

/// The file with which a node forms an MDS by itself, unless it is that already.
fn alone(present: &str, config: MdsConfig) -> Result<Option<String>> {
    let wanted = MdsConfig { node: 1, bootstrap: true, peers: vec![], ..config };
    let mut text = present.to_owned();
    for (key, value) in [("node", "1"), ("bootstrap", "true"), ("peers", "[]")] {
        text = with_line(&text, key, value).unwrap_or_else(|| format!("{key} = {value}\n{text}"));
    }
    match read_mds(&text) {
        Ok(read) if read == wanted => Ok((text != present).then_some(text)),
        _ => Err(by_hand(MDS_FILE, "peers", "[]")),
    }
}

/// Not a table, so that people can append settings to the file.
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

fn peers_text(peers: &[PeerConfig]) -> String {
    let peer = |peer: &PeerConfig| match peer.id {
        0 => format!("{{ addr = \"{}\" }}", peer.addr),
        id => format!("{{ id = {id}, addr = \"{}\" }}", peer.addr),
    };
    format!("[{}]", peers.iter().map(peer).collect::<Vec<_>>().join(", "))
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

/// Replaces the value in the line that sets `key`; `None` if there is no such line.
fn with_line(text: &str, key: &str, value: &str) -> Option<String> {
    let changed = |line: &str| {
        let (name, old) = line.split_once('=').filter(|(name, _)| name.trim() == key)?;
        let space = if old.starts_with(' ') { " " } else { "" };
        Some(format!("{name}={space}{value}"))
    };
    let has_key = text.lines().any(|line| changed(line).is_some());
    let line = |old: &str| changed(old).unwrap_or_else(|| old.to_owned()) + "\n";
    has_key.then(|| text.lines().map(line).collect())
}

fn by_hand(file: &str, key: &str, value: &str) -> CliError {
    fail::conflict(format!(
        "{file}: the list of MDS nodes has to be changed by hand: {key} = {value}"
    ))
}

/// The clients' file if it is new or changes. `replaces`: it keeps no other nodes.
pub(super) fn client_file(
    nodes: &[Address],
    present: Option<&str>,
    replaces: bool,
) -> Result<Option<String>> {
    const KEY: &str = "OGEE_MDS";
    let list =
        |nodes: &[Address]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let Some(present) = present else {
        let text = "# The cluster of this host, for `ogee` and its units.";
        return Ok(Some(format!("{text}\n{KEY}={}\n", list(nodes))));
    };
    let set = present
        .lines()
        .find_map(|line| line.trim().strip_prefix(KEY)?.trim_start().strip_prefix('='));
    let Some(set) = set else {
        return Ok(Some(format!("{}\n{KEY}={}\n", present.trim_end(), list(nodes))));
    };
    let named = set.trim().trim_matches('"').split(',').map(|addr| addr.trim().parse());
    let Ok(named) = named.collect::<Result<Vec<Address>, _>>() else { return Ok(None) };
    if !named.iter().any(|addr| nodes.contains(addr)) {
        // A name may stand for any of the addresses, so leave the line alone.
        if named.iter().chain(nodes).any(Address::is_name) {
            return Ok(None);
        }
        return Err(fail::conflict(format!(
            "{CLIENT_FILE} names another cluster, {}: remove the line {KEY}= first",
            list(&named)
        )));
    }
    let all = if replaces { nodes.to_vec() } else { adding(&named, nodes.iter().cloned()) };
    Ok((all != named).then(|| with_line(present, KEY, &list(&all))).flatten())
}

/// The new text of an existing chunkserver file, if its list of MDS nodes changes.
fn with_mds(
    file: &str,
    present: &str,
    config: &ChunkserverConfig,
    nodes: &[Address],
    replaces: bool,
) -> Result<Option<String>> {
    let all = if replaces { nodes.to_vec() } else { adding(&config.mds, nodes.iter().cloned()) };
    if all == config.mds {
        return Ok(None);
    }
    let wanted = ChunkserverConfig { mds: all, ..config.clone() };
    let text = with_line(present, "mds", &mds_text(&wanted.mds));
    let text = text.filter(|text| read_chunkserver(file, text).is_ok_and(|read| read == wanted));
    text.map(Some).ok_or_else(|| by_hand(file, "mds", &mds_text(&wanted.mds)))
}

/// The disks that have no file yet.
fn new_disks(
    request: &SetupRequest,
    known: &BTreeMap<String, ChunkserverConfig>,
) -> Result<Vec<Disk>> {
    if request.disks.is_empty() {
        let folders = if request.one_host { REPLICAS } else { 1 };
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

fn chunkserver_file(
    request: &SetupRequest,
    disk: &Disk,
    known: &BTreeMap<String, ChunkserverConfig>,
    nodes: &[Address],
) -> Result<String> {
    let zone = zone(request, disk, known)?;
    let taken: BTreeSet<u16> = known.values().map(|config| config.listen.port()).collect();
    let port = (CHUNKSERVER_PORT..).find(|port| !taken.contains(port)).unwrap_or(CHUNKSERVER_PORT);
    let listen = request.address.with_port(port);
    let data_dir = toml::Value::from(disk.data_dir.display().to_string());
    Ok(format!(
        "# The chunkserver of one disk, written by `ogee setup`; yours to edit.\n\
         data_dir = {data_dir}\nlisten = \"{listen}\"\nmds = {}\n\
         # No two replicas of the same data are in one zone.\nzone = \"{zone}\"\nhost = \"{}\"\n{}",
        mds_text(nodes),
        request.host,
        tls_line(request)
    ))
}

/// All disks of a host share a zone, unless the host is the whole cluster.
fn zone(
    request: &SetupRequest,
    disk: &Disk,
    known: &BTreeMap<String, ChunkserverConfig>,
) -> Result<String> {
    if request.one_host {
        return Ok(format!("{}-{}", request.host, disk.name));
    }
    if let Some(zone) = &request.zone {
        return Ok(zone.clone());
    }
    let zones: BTreeSet<&String> = known.values().map(|config| &config.zone).collect();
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
