//! Checks that the replicas of each copyset have identical versions, page maps, checksums and data.
//! It fetches them like a replica that repairs pages. No client may write meanwhile.

use anyhow::{Context, Result, bail, ensure};
use ogee_chunkserver::copyset::fetch::{DigestsAnswer, FetchRequest, RowAnswer};
use ogee_chunkserver::store::key::VersionKey;
use ogee_chunkserver::store::pages::PageSet;
use ogee_client::Cluster;
use ogee_common::clock;
use ogee_common::id::{ConnectionGeneration, SessionId};
use ogee_network::link::Link;
use ogee_network::net::{Network, TlsConfig};
use ogee_proto::data::{HelloHeader, Opcode, RaftHeader, Role, Status, VERSION};
use ogee_proto::mds::{Copyset, Replica};
use ogee_test_support::wait::WATCHDOG;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// What a replica holds: its rows by version and number.
type Content = BTreeMap<(VersionKey, u8), RowAnswer>;

/// How much was compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Compared {
    /// Copysets.
    pub copysets: usize,
    /// Replicas.
    pub replicas: usize,
    /// Rows of 256 pages, summed over all replicas.
    pub rows: usize,
}

struct Peer {
    link: Link,
    group: u64,
    replica: u64,
}

impl Peer {
    async fn connect(
        network: &Network,
        cluster: [u8; 16],
        copyset: &Copyset,
        replica: &Replica,
    ) -> Result<Self> {
        let hello = HelloHeader {
            version_min: u16::from(VERSION),
            version_max: u16::from(VERSION),
            role: Role::Chunkserver,
            // No chunkserver has this id, so closing the connection has no side effects.
            process: u32::MAX,
            target: replica.chunkserver,
            session: SessionId(1),
            generation: ConnectionGeneration(1),
            cluster,
        };
        let addr: SocketAddr = replica.addr.parse().context("a replica's address")?;
        Ok(Self {
            link: Link::connect(network, addr, &hello).await?,
            group: u64::from(copyset.id),
            replica: replica.replica,
        })
    }

    async fn fetch(&self, request: FetchRequest) -> Result<bytes::Bytes> {
        let head =
            RaftHeader { group: self.group, target: self.replica, message: request.encode() }
                .encode();
        let frame = tokio::time::timeout(
            Duration::from_secs(20),
            self.link.call(Opcode::FetchPages, &head, Default::default()),
        );
        let frame = frame.await.context("no answer of a replica")??;
        let status = Status::parse(frame.header.status);
        ensure!(
            status == Status::Ok,
            "replica {} of copyset {} answered {status:?}",
            self.replica,
            self.group
        );
        Ok(frame.payload())
    }

    /// Fetches the applied index and all content. Returns `None` if the replica changed meanwhile,
    /// or has yet to repair pages.
    async fn content(&self) -> Result<Option<(u64, Content)>> {
        let mut content = Content::new();
        let mut after = None;
        let mut applied = None;
        loop {
            let list = DigestsAnswer::decode(
                &self.fetch(FetchRequest::Digests { after, to: None }).await?,
            )?;
            let applied = *applied.get_or_insert(list.before);
            for key in list.rows.iter().map(|row| row.key) {
                let answer = self.fetch(FetchRequest::Row { key, pages: PageSet::ALL }).await?;
                let mut answer = RowAnswer::decode(&answer)?;
                if answer.applied != applied || answer.row.needs_repair() {
                    return Ok(None);
                }
                // In a row that was lost and fetched again, these are only upper bounds.
                answer.row.last_index = 0;
                answer.row.inherited_index = 0;
                content.insert((key.version, key.row), answer);
                after = Some(key);
            }
            if list.complete {
                return Ok((list.after == applied).then_some((applied, content)));
            }
            ensure!(!list.rows.is_empty(), "replica {} does not continue", self.replica);
        }
    }
}

/// Runs the offline check, with data, on a chunkserver that is down. `ogee` is the program without
/// arguments. Fails on any finding, and returns the number of blocks checked.
pub fn check_offline(mut ogee: Command, config: &Path) -> Result<u64> {
    let done =
        ogee.args(["admin", "check-disk", "--data", "--json", "--config"]).arg(config).output()?;
    let [said, error] = [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(done.status.success(), "the offline check ended with {}: {said}{error}", done.status);
    let report: serde_json::Value = serde_json::from_str(&said)?;
    ensure!(report["bitmap_is_stale"] == false, "{}: {report}", config.display());
    report["used_blocks"].as_u64().context("used_blocks")
}

/// Compares all replicas. With TLS, that needs the certificate of a storage host. It must be in
/// the folder `storage` beside the client's own, as in a dev cluster.
///
/// # Errors
/// Replicas differ, do not respond, or never reach the same applied index.
pub async fn compare(cluster: &Cluster) -> Result<Compared> {
    let tls = cluster.tls_dir().map(|own| TlsConfig { dir: own.with_file_name("storage") });
    let network = &Network::new(tls.as_ref())?;
    let status = cluster.mds().cluster_status().await?;
    let identity: [u8; 16] =
        status.cluster.as_ref().try_into().context("the cluster's identity")?;
    let mut compared = Compared::default();
    for mut copyset in cluster.mds().list_copysets().await?.copysets {
        let deadline = clock::now() + WATCHDOG;
        let contents = loop {
            match gather(network, identity, &copyset).await {
                Ok(Some(contents)) => break contents,
                Ok(None) if clock::now() < deadline => {}
                Ok(None) => {
                    bail!(
                        "the replicas of copyset {} stay at different entries, or stay damaged",
                        copyset.id
                    )
                }
                Err(_) if clock::now() < deadline => {}
                Err(error) => return Err(error.context(format!("copyset {}", copyset.id))),
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
            // Replicas may have moved.
            let now = cluster.mds().list_copysets().await?.copysets;
            copyset = now.into_iter().find(|c| c.id == copyset.id).context("a copyset is gone")?;
        };
        compared.copysets += 1;
        compared.replicas += contents.len();
        for (replica, content) in copyset.replicas.iter().zip(&contents) {
            compared.rows += content.len();
            differ(&contents[0], content).map_or(Ok(()), |what| {
                let a = copyset.replicas[0].chunkserver;
                let b = replica.chunkserver;
                bail!("copyset {}: chunkservers {a} and {b} differ in {what}", copyset.id)
            })?;
        }
    }
    Ok(compared)
}

/// The contents of all replicas, if they are at the same applied index.
async fn gather(
    network: &Network,
    identity: [u8; 16],
    copyset: &Copyset,
) -> Result<Option<Vec<Content>>> {
    let mut contents = vec![];
    let mut applied = None;
    for replica in &copyset.replicas {
        let Some((index, content)) =
            Peer::connect(network, identity, copyset, replica).await?.content().await?
        else {
            return Ok(None);
        };
        if *applied.get_or_insert(index) != index {
            return Ok(None);
        }
        contents.push(content);
    }
    Ok(Some(contents))
}

fn differ(a: &Content, b: &Content) -> Option<String> {
    let missing = |x: &Content, y: &Content| x.keys().find(|k| !y.contains_key(k)).copied();
    if let Some((version, row)) = missing(a, b).or(missing(b, a)) {
        return Some(format!("{version:?}, row {row}: only one has it"));
    }
    let other = a.iter().find(|(key, row)| b.get(key) != Some(row));
    other.map(|((version, row), mine)| {
        let theirs = &b[&(*version, *row)];
        let what =
            if mine.data == theirs.data { "page map, write_indexes or checksums" } else { "data" };
        format!("{version:?}, row {row}: {what}")
    })
}
