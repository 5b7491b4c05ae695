//! A cluster with TLS, from a hypervisor's side: what chunkservers let through, and that guests
//! do not notice what happens to other hosts.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, ClusterConfig, OpenMode, Volume};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ConnectionGeneration, CopysetId, LayerId, SessionId, Term, VolumeSeq,
};
use ogee_common::limits::CHUNK_BYTES;
use ogee_common::name::VolumeRef;
use ogee_common::qos::LimitKind;
use ogee_common::rng;
use ogee_network::link::Link;
use ogee_network::net::{Network, TlsConfig, channel};
use ogee_proto::data::{
    Ancestor, ChunkListHeader, CopyUpHeader, CopyUpPages, FollowerReadHeader, HelloHeader,
    LayerHeader, Opcode, OpenLayerHeader, PageMapHeader, ReadHeader, Role, Status, WriteHeader,
    ZeroHeader,
};
use ogee_proto::mds::{self as m, CertificateLife};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use std::path::PathBuf;
use std::time::Duration;

const DAY: Duration = Duration::from_hours(24);
const PAGE: [u8; 4096] = [7; 4096];
/// No chunkserver has it, so a request that is let through does nothing.
const NO_COPYSET: CopysetId = CopysetId(9999);
const READER: &[Opcode] = &[Opcode::Read, Opcode::PageMap, Opcode::ChunkList, Opcode::FollowerRead];
const WRITER: &[Opcode] = &[
    Opcode::Write,
    Opcode::Zero,
    Opcode::Read,
    Opcode::OpenLayer,
    Opcode::PageMap,
    Opcode::ChunkList,
    Opcode::FollowerRead,
];
const NOTHING: &[Opcode] = &[];

fn run(cluster: &Cluster, commands: &str) -> Result<String> {
    let one = |_, line: &str| cluster.ok(&line.split_whitespace().collect::<Vec<_>>());
    commands.split(';').try_fold(String::new(), one)
}

/// Somebody with a certificate, who need not keep to the protocol.
struct Member {
    network: Network,
    client: ogee_client::Cluster,
}

impl Member {
    fn new(cluster: &Cluster, dir: PathBuf) -> Result<Self> {
        let network = Network::new(Some(&TlsConfig { dir }))?;
        let config =
            ClusterConfig { mds: cluster.mds(), network: network.clone(), ..Default::default() };
        Ok(Self { network, client: ogee_client::Cluster::connect_lazy(config)? })
    }

    fn join(cluster: &Cluster, who: &str) -> Result<Self> {
        Self::new(cluster, cluster.join(who)?)
    }

    async fn open(&self, name: &str) -> Result<Volume> {
        Ok(Volume::open(
            &self.client,
            &VolumeRef::parse(name)?,
            OpenMode::ReadWrite { steal: false },
        )
        .await?)
    }

    async fn grant(&self, name: &str) -> Result<m::AttachGrant> {
        let (path, snapshot) = name.split_once('@').unwrap_or((name, ""));
        let request = m::AttachVolumeRequest {
            path: path.into(),
            snapshot: snapshot.into(),
            read_only: !snapshot.is_empty(),
            client: 1,
            reads_backups: true,
            ..Default::default()
        };
        Ok(self.client.mds().attach_volume(request).await?)
    }

    /// Connects to a chunkserver, and shows the ticket of `grant`, whoever got that.
    async fn link(&self, addr: &str, grant: &m::AttachGrant) -> Result<Link> {
        let hello = HelloHeader {
            version_min: 1,
            version_max: 1,
            role: Role::Client,
            process: 0,
            target: 0,
            session: SessionId(rng::nonzero_u64()),
            generation: ConnectionGeneration(1),
            cluster: grant.cluster[..].try_into()?,
        };
        let link = Link::connect(&self.network, addr.parse()?, &hello).await?;
        link.call(Opcode::Ticket, &grant.ticket, Default::default()).await?;
        Ok(link)
    }
}

/// Sends the request that the owner of `grant` would send.
async fn send(
    link: &Link,
    opcode: Opcode,
    grant: &m::AttachGrant,
    (copyset, term): (CopysetId, Term),
    chunk: u32,
) -> Result<Status> {
    let layer = LayerId(grant.layer);
    let epoch = AttachEpoch(grant.epoch);
    let seq = VolumeSeq(grant.seq);
    let chunk = ChunkIndex(chunk);
    let at = LayerHeader { copyset, chunk, layer, seq, epoch, term, offset: 0, len: 4096 };
    let chain = grant
        .ancestry
        .iter()
        .map(|a| Ancestor { layer: LayerId(a.layer), seq: VolumeSeq(a.seq) })
        .collect();
    let header = match opcode {
        Opcode::Write => WriteHeader { at, crcs: fragment_crcs(0, &PAGE).collect() }.encode(),
        Opcode::Zero => ZeroHeader { at, masks: false }.encode(),
        Opcode::Read => ReadHeader { at, thin: None, chain }.encode(),
        Opcode::FollowerRead => {
            let read = ReadHeader { at, thin: None, chain };
            FollowerReadHeader { min_applied: 0, read }.encode()
        }
        Opcode::PageMap => {
            PageMapHeader { at: LayerHeader { len: CHUNK_BYTES, ..at }, since: None, chain }
                .encode()
        }
        Opcode::ChunkList => {
            let at = LayerHeader { len: CHUNK_BYTES, ..at };
            ChunkListHeader(PageMapHeader { at, since: None, chain }).encode()
        }
        Opcode::OpenLayer => {
            OpenLayerHeader { copyset, layer, epoch: epoch.max(AttachEpoch(1)), seq, term, chain }
                .encode()
        }
        Opcode::CopyUp => {
            CopyUpHeader { copyset, layer, chunk, pages: CopyUpPages::of(0, 0, &PAGE, |_| true).0 }
                .encode()
        }
        _ => Bytes::new(),
    };
    let has_data = matches!(opcode, Opcode::Write | Opcode::CopyUp);
    let payload = has_data.then_some(Bytes::from_static(&PAGE)).into_iter().collect();
    Ok(Status::parse(link.call(opcode, &header, payload).await?.header.status))
}

/// The requests about `grant` that a connection gets through.
async fn passing(link: &Link, grant: &m::AttachGrant) -> Result<Vec<Opcode>> {
    let mut passed = vec![];
    for &opcode in Opcode::ALL {
        let is_client_request = opcode == Opcode::CopyUp || WRITER.contains(&opcode);
        match send(link, opcode, grant, (NO_COPYSET, Term(1)), 0).await? {
            Status::Forbidden | Status::NoTicket => {}
            Status::Ok if opcode == Opcode::Ping => {}
            Status::BadRequest if !is_client_request => {}
            Status::UnknownCopyset => passed.push(opcode),
            other => anyhow::bail!("{opcode:?} got {other:?}"),
        }
    }
    Ok(passed)
}

fn first_chunkserver(cluster: &Cluster) -> Result<String> {
    Ok(cluster.daemon("cs-1")?.addr.to_string())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn every_request_of_every_role_needs_its_ticket() -> Result<()> {
    let cluster = Cluster::start("tickets", 3, 1)?;
    run(
        &cluster,
        "tenant create own; volume create golden --size 8M; volume create foreign --size 8M",
    )?;
    run(
        &cluster,
        "snapshot create golden@v1; snapshot share golden@v1; volume clone golden@v1 own/v",
    )?;
    let admin = Member::new(&cluster, cluster.path("cluster/tls/admin"))?;
    let addr = first_chunkserver(&cluster)?;
    for (who, expected) in [
        ("admin a", [WRITER, WRITER, READER]),
        ("service b", [WRITER, WRITER, READER]),
        ("operator c", [WRITER, WRITER, READER]),
        ("host d --all-volumes", [WRITER, WRITER, READER]),
        ("operator e --tenant own", [WRITER, NOTHING, READER]),
        ("host f --tenant own", [WRITER, NOTHING, READER]),
        ("host assigned", [WRITER, NOTHING, READER]),
        ("host g", [NOTHING, NOTHING, READER]),
        ("viewer h", [NOTHING; 3]),
        ("storage", [NOTHING; 3]),
    ] {
        let member = match who {
            "storage" => Member::new(&cluster, cluster.path("cluster/tls/storage"))?,
            _ => Member::join(&cluster, who)?,
        };
        if who == "host assigned" {
            run(&cluster, "volume assign own/v assigned")?;
        }
        for (name, expected) in ["own/v", "foreign", "golden@v1"].into_iter().zip(expected) {
            let others = admin.grant(name).await?;
            let link = member.link(&addr, &others).await?;
            assert_eq!(passing(&link, &others).await?, NOTHING, "{who} with another's ticket");
            let grant = member.grant(name).await.unwrap_or(others);
            let link = member.link(&addr, &grant).await?;
            assert_eq!(passing(&link, &grant).await?, expected, "{who}: {name}");
            for other in [
                m::AttachGrant { layer: grant.layer % 3 + 1, ..grant.clone() },
                m::AttachGrant { epoch: grant.epoch + 1, ..grant.clone() },
                m::AttachGrant { seq: grant.seq + 1, ..grant.clone() },
            ] {
                assert_eq!(passing(&link, &other).await?, NOTHING, "{who}: {other:?}");
            }
            let through_foreign =
                m::AttachGrant { ancestry: vec![m::Ancestor { layer: 2, seq: 1 }], ..grant };
            let passed = passing(&link, &through_foreign).await?;
            ensure!(
                passed.iter().all(|op| matches!(op, Opcode::Write | Opcode::Zero)),
                "{who}: {passed:?}"
            );
        }
    }
    ensure!(
        std::fs::read_to_string(cluster.path("cluster/cs-1/log"))?.contains("who=host:assigned")
    );
    cluster.shut_down()
}

#[tokio::test]
#[ignore = "system test"]
async fn volumes_share_a_connection_with_a_ticket_each() -> Result<()> {
    let cluster = Cluster::start("shared-connection", 3, 1)?;
    let host = Member::join(&cluster, "host hv1 --all-volumes")?;
    // The clone's chunk lies in the same copyset, so both volumes talk to one leader.
    run(
        &cluster,
        "volume create a --size 8M; volume bench a --prefill --runtime 1; volume clone a b",
    )?;
    ogee_client::share_connections_on_this_thread();
    let a = host.open("a").await?.for_thread();
    // The second round has the same layer with another epoch.
    for _ in 0..2 {
        let b = host.open("b").await?.for_thread();
        for volume in [&a, &b, &a] {
            let load = Load::new(1 << 20, 2, 1);
            volume.write_zeroes(0, 1 << 20).await?;
            let running = load.start(volume, 0);
            load.goes_on(&running, 10).await?;
            running.finish().await?;
            load.verify(volume).await?;
        }
        b.detach().await?;
    }
    a.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn numbers_that_the_mds_never_gave_out_harm_no_later_snapshot() -> Result<()> {
    // The numbers must be checked without TLS too.
    for has_tls in [true, false] {
        let start = if has_tls { Cluster::start } else { Cluster::start_plain };
        let cluster = start("invented-numbers", 3, 1)?;
        let host = match has_tls {
            false => Member { network: Network::default(), client: cluster.connect().await? },
            true => Member::join(&cluster, "host hv1 --all-volumes")?,
        };
        run(&cluster, "volume create v --size 8M")?;
        let first = host.open("v").await?;
        first.write(0, vec![1; 4096].into()).await?;
        first.detach().await?;
        let grant = host.grant("v").await?;
        let ahead = m::AttachGrant { seq: grant.seq + 100, ..grant.clone() };
        to_leader(&host, &ahead, &[Opcode::OpenLayer, Opcode::Write, Opcode::Zero], 0).await?;

        let guest = cluster.attach("v").await?;
        guest.write(0, vec![2; 4096].into()).await?;
        run(&cluster, "snapshot create v@s")?;
        assert_eq!(cluster.checksum("v@s")?, cluster.checksum("v")?, "TLS: {has_tls}");
        // What the MDS does give out is good.
        run(&cluster, "volume resize v --size 32M")?;
        guest.resized().wait_for(|size| *size == 32 << 20).await?;
        wait::watched("a write", guest.write(31 << 20, vec![3; 4096].into())).await?;
        guest.detach().await?;

        let link = host.link(&first_chunkserver(&cluster)?, &grant).await?;
        let forged = [grant.layer, ahead.seq, u64::MAX, 0, 0, 0, 0].map(u64::to_le_bytes).concat();
        link.call(Opcode::Ticket, &grant.ticket, [forged.into()].into_iter().collect()).await?;
        let ancestry = vec![m::Ancestor { layer: 2, seq: 100 }];
        for (opcode, grant, chunk) in [
            (Opcode::Zero, ahead, 0),
            (Opcode::OpenLayer, m::AttachGrant { epoch: u64::MAX, ..grant.clone() }, 0),
            (Opcode::OpenLayer, m::AttachGrant { layer: 2, ..grant.clone() }, 0),
            (Opcode::OpenLayer, m::AttachGrant { ancestry, ..grant.clone() }, 0),
            (Opcode::CopyUp, grant.clone(), 0),
            (Opcode::Write, grant, 2),
        ] {
            let status = send(&link, opcode, &grant, (NO_COPYSET, Term(1)), chunk).await?;
            assert_eq!(status, Status::NoTicket, "TLS: {has_tls} {opcode:?} {grant:?}");
        }
        cluster.shut_down()?;
    }
    Ok(())
}

/// Sends requests to the leader of a segment's first chunk, and returns the last status.
async fn to_leader(
    host: &Member,
    grant: &m::AttachGrant,
    opcodes: &[Opcode],
    segment: u32,
) -> Result<Status> {
    let mds = host.client.mds();
    let layout =
        m::GetLayoutRequest { layer: grant.layer, first: segment, count: 1, ..Default::default() };
    let id = mds.get_layout(layout).await?.segments[0].copysets[0];
    let watchdog = wait::Watchdog::new("a leader");
    loop {
        let copyset =
            mds.get_copysets(m::GetCopysetsRequest { ids: vec![id] }).await?.copysets.remove(0);
        let mut status = Status::NotLeader;
        if let Some(leader) = copyset.replicas.iter().find(|r| r.chunkserver == copyset.leader) {
            let link = host.link(&leader.addr, grant).await?;
            for &opcode in opcodes {
                status =
                    send(&link, opcode, grant, (CopysetId(id), Term(copyset.term)), segment * 64)
                        .await?;
            }
        }
        if !matches!(status, Status::NotLeader | Status::NotReady | Status::LayerNotOpen) {
            return Ok(status);
        }
        watchdog.check()?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn an_old_ticket_changes_no_snapshot_and_ends_with_the_assignment() -> Result<()> {
    let mut cluster = Cluster::start("old-tickets", 3, 1)?;
    let host = Member::join(&cluster, "host hv1")?;
    let mds = host.client.mds();
    // The second volume has no copyset yet that its snapshot could seal.
    for (name, is_placed) in [("placed", true), ("empty", false)] {
        run(&cluster, &format!("volume create {name} --size 8M; volume assign {name} hv1"))?;
        let old = host.grant(name).await?;
        let volume = old.volume.as_ref().context("a volume")?.id;
        let place = |epoch| {
            mds.allocate_segment(m::AllocateSegmentRequest {
                volume,
                epoch,
                layer: old.layer,
                index: 0,
            })
        };
        let detach =
            |epoch| mds.detach_volume(m::DetachVolumeRequest { volume, epoch, unclean: false });
        if is_placed {
            place(old.epoch).await?;
        }
        detach(old.epoch).await?;
        run(&cluster, &format!("snapshot create {name}@s"))?;
        let before = cluster.checksum(&format!("{name}@s"))?;
        wait::for_value("the seal", || {
            Ok((cluster.json(&["status"])?["tasks"] == 0).then_some(()))
        })?;
        let new = host.grant(name).await?;
        place(new.epoch).await?;
        let status = to_leader(&host, &old, &[Opcode::OpenLayer, Opcode::Write], 0).await?;
        assert_eq!(status, if is_placed { Status::StaleSeq } else { Status::Ok });
        assert_eq!(cluster.checksum(&format!("{name}@s"))?, before, "{name}");
        ensure!(cluster.refused(&["volume", "unassign", name, "hv1"])?.contains("attached by"));
        detach(new.epoch).await?;
    }

    let guest = host.open("placed").await?;
    let load = Load::new(8 << 20, 2, 1);
    let running = load.start(&guest, 0);
    let grant = host.grant("empty@s").await?;
    let addr = first_chunkserver(&cluster)?;
    let link = host.link(&addr, &grant).await?;
    assert_eq!(passing(&link, &grant).await?, READER);
    wait::for_value("all to confirm", || {
        Ok(cluster.json(&["volume", "unassign", "empty", "hv1"])?["unconfirmed"][0]
            .is_null()
            .then_some(()))
    })?;
    assert_eq!(passing(&link, &grant).await?, NOTHING);
    ensure!(
        mds.get_ticket(m::GetTicketRequest { old: grant.ticket.clone(), ..Default::default() })
            .await
            .is_err()
    );
    load.goes_on(&running, 200).await?;

    // Restarted chunkservers know the guest's ticket and the withdrawal without the MDS.
    cluster.pause("mds-1")?;
    let mut restarted = vec![];
    for name in ["cs-1", "cs-2", "cs-3"] {
        cluster.kill(name)?;
        restarted.push(cluster.spawn(&[
            "daemon",
            "chunkserver",
            "--config",
            &format!("cluster/{name}/chunkserver.toml"),
        ])?);
    }
    load.goes_on(&running, 200).await?;
    let link =
        wait::for_value_async("the chunkserver", async || host.link(&addr, &grant).await.ok())
            .await;
    assert_eq!(passing(&link, &grant).await?, NOTHING);
    drop(restarted);
    cluster.resume("mds-1")?;
    cluster.revive()?;
    running.finish().await?;
    load.verify(&guest).await?;
    guest.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn the_right_to_copy_up_ends_with_the_lazy_restore() -> Result<()> {
    let cluster = Cluster::start("copy-up-tickets", 3, 1)?;
    let host = Member::join(&cluster, "host hv1 --all-volumes")?;
    let admin = cluster.connect().await?;
    let digest = Bytes::from_static(&[1; 32]);
    let size_bytes = 8 << 20;
    let lazy = m::CreateLazyVolumeRequest {
        parent_snapshot: 0,
        volume: Some(m::CreateVolumeRequest {
            path: "golden".into(),
            size_bytes,
            ..Default::default()
        }),
        backup: Some(m::BackupParent {
            repository: "main".into(),
            backup: 1,
            root: digest.clone(),
            leaves: digest,
            size_bytes,
            block_bytes: 1 << 20,
            ..Default::default()
        }),
    };
    let layer = admin.mds().create_lazy_volume(lazy).await?.layer;
    run(&cluster, "snapshot create golden@v1")?;
    run(&cluster, "snapshot share golden@v1")?;
    let outsider = Member::join(&cluster, "host hv2")?;
    let refusal = outsider.grant("golden@v1").await.expect_err("it could fill the template");
    ensure!(format!("{refusal:#}").contains("still depends on backup"), "{refusal:#}");
    let mut grant = host.grant("golden@v1").await?;
    let link = host.link(&first_chunkserver(&cluster)?, &grant).await?;
    ensure!(passing(&link, &grant).await?.contains(&Opcode::CopyUp));
    // The MDS waits until all replicas are current.
    let complete = async || {
        admin
            .mds()
            .complete_backup_parent(m::CompleteBackupParentRequest { layer, salvages: 0 })
            .await
            .ok()
    };
    wait::for_value_async("the restore's end", complete).await;
    let before = cluster.checksum("golden@v1")?;
    outsider.grant("golden@v1").await?;
    grant.ticket = host
        .client
        .mds()
        .get_ticket(m::GetTicketRequest { old: grant.ticket, layer, of_parent: false })
        .await?
        .ticket;
    assert_eq!(to_leader(&host, &grant, &[Opcode::CopyUp], 0).await?, Status::Ok);
    assert_eq!(cluster.checksum("golden@v1")?, before);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn a_revoked_host_loses_its_connections_and_gets_no_new_ones() -> Result<()> {
    let cluster = Cluster::start("revocation", 3, 3)?;
    let captured = Member::join(&cluster, "host hv2")?;
    run(&cluster, "volume create b --size 8M; volume assign b hv2")?;
    let grant = captured.grant("b").await?;
    let addr = first_chunkserver(&cluster)?;
    let link = captured.link(&addr, &grant).await?;
    cluster.logs().expect("a connection is refused");
    wait::for_value("all to confirm", || {
        Ok(cluster.json(&["access", "revoke", "hv2"])?["unconfirmed"][0].is_null().then_some(()))
    })?;
    ensure!(passing(&link, &grant).await.is_err() && captured.link(&addr, &grant).await.is_err());
    ensure!(cluster.refused(&["--tls-dir", "hv2", "volume", "show", "b"])?.contains("is revoked"));
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn a_cluster_warns_of_old_certificates_and_comes_back_after_their_end() -> Result<()> {
    let mut cluster = Cluster::start("expired", 3, 3)?;
    let dir = cluster.join("host hv1")?;
    run(&cluster, "volume create a --size 8M; volume assign a hv1")?;
    let aged = |days: u64| {
        let issued_unix_s = ogee_common::clock::unix_ms() / 1000 - days * 86_400;
        CertificateLife { issued_unix_s, expires_unix_s: issued_unix_s + 90 * 86_400 }
    };
    let host = Member::new(&cluster, dir.clone())?;
    let report = m::ClientReport { client: 1, certificate: Some(aged(70)), ..Default::default() };
    wait::for_value_async("the warning", async || {
        let leader = cluster.daemon(&cluster.mds_leader().ok()?).ok()?.addr.to_string();
        let channel = channel(&host.network, &leader, wait::WATCHDOG)?;
        ogee_proto::grpc::MdsStub::new(channel).report_client(report.clone()).await.ok()?;
        run(&cluster, "status")
            .ok()?
            .contains("the certificate of host:hv1 is not being renewed")
            .then_some(())
    })
    .await;
    drop(host);
    cluster.redate(&dir, 70 * DAY, 90 * DAY)?;
    // It must find the cluster from the folder alone, as on a host that belongs to another one.
    let said = run(&cluster, "--dir elsewhere --tls-dir hv1 access renew")?;
    ensure!(said.contains("90 days") || said.contains("89 days"), "{said}");

    cluster.kill_all()?;
    for dir in [dir, cluster.path("cluster/tls/admin"), cluster.path("cluster/tls/storage")] {
        cluster.redate(&dir, 400 * DAY, 90 * DAY)?;
    }
    cluster.revive()?;
    wait::for_value("all nodes", || {
        Ok(run(&cluster, "admin mds ls")?.contains("1 more may fail").then_some(()))
    })?;
    let said = cluster.refused(&["--tls-dir", "hv1", "volume", "verify", "--sha256", "a"])?;
    ensure!(said.contains("our certificate has expired") && !said.contains("running?"), "{said}");
    cluster.join("host hv1")?;
    run(&cluster, "--tls-dir hv1 volume verify --sha256 a")?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn a_tenant_stays_below_its_ceiling_and_voids_no_ticket_of_others() -> Result<()> {
    let cluster = Cluster::start("ceiling", 3, 1)?;
    run(
        &cluster,
        "tenant create own; volume create own/v --size 8M; volume create other --size 8M",
    )?;
    let dir = cluster.join("operator bob --tenant own")?;
    let as_bob = |command| run(&cluster, &format!("--tls-dir {} {command}", dir.display()));
    let host = Member::join(&cluster, "host hv1")?;
    run(&cluster, "volume assign other hv1")?;
    as_bob("volume assign own/v hv1")?;
    let grants = [host.grant("other").await?, host.grant("own/v").await?];
    as_bob("volume detach own/v --force")?;
    as_bob("volume unassign own/v hv1")?;
    let addr = first_chunkserver(&cluster)?;
    let passes = async |grant| passing(&host.link(&addr, grant).await?, grant).await;
    wait::watched("the withdrawal", async {
        while passes(&grants[1]).await? != NOTHING {}
        anyhow::Ok(())
    })
    .await?;
    assert_eq!(passes(&grants[0]).await?, WRITER);

    let bob = Member::new(&cluster, dir.clone())?;
    let writer = bob.open("own/v").await?;
    let reader = Volume::open(&bob.client, &VolumeRef::parse("own/v")?, OpenMode::ReadOnly).await?;
    let iops = |volume: &Volume| volume.limits().get(LimitKind::Iops).rate;
    run(&cluster, "tenant set own --iops 500")?;
    wait::until("the ceiling", || iops(&writer) == 500 && iops(&reader) == 500);
    for (command, rate) in [("volume set own/v --iops 9", 9), ("volume set own/v --iops none", 500)]
    {
        as_bob(command)?;
        wait::until(command, || iops(&writer) == rate);
    }
    ensure!(as_bob("tenant set own --iops none").is_err());
    writer.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn a_tenants_trash_counts_by_the_bytes_that_only_it_holds() -> Result<()> {
    let cluster = Cluster::start("allowance", 3, 1)?;
    run(&cluster, "tenant create own --snapshots 2 --trash 1M; volume create own/v --size 8M")?;
    let guest = cluster.attach("own/v").await?;
    for (mib, name) in [(4, "kept"), (2, "deleted"), (1, "")] {
        for at in 0..mib {
            guest.write(at << 20, vec![7; 1 << 20].into()).await?;
        }
        if !name.is_empty() {
            run(&cluster, &format!("snapshot create own/v@{name}"))?;
        }
    }
    guest.detach().await?;
    run(&cluster, "snapshot rollback own/v@kept; snapshot rm own/v@deleted")?;
    wait::for_value("the count of the trash", || {
        Ok((cluster.json(&["tenant", "ls"])?[0]["trash_bytes"] == 3 << 20).then_some(()))
    })?;
    cluster.refused(&["volume", "create", "own/w", "--size", "8M"])?;
    run(&cluster, "tenant set own --trash 3M; volume create own/w --size 8M")?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn the_invitation_of_a_revoked_admin_lets_nobody_in() -> Result<()> {
    let cluster = Cluster::start("invitations", 3, 1)?;
    cluster.logs().expect("admin:early is revoked");
    let eve = cluster.join("admin eve")?;
    let join = |invited: &str, name| {
        let token = invited.split_whitespace().last().context("a token")?;
        run(&cluster, &format!("access join {token} --out {}", cluster.path(name).display()))
    };
    let invite =
        |name| run(&cluster, &format!("--tls-dir {} access invite admin {name}", eve.display()));
    join(&invite("early")?, "early")?;
    let open = invite("late")?;
    let revoked = cluster.json(&["access", "revoke", "eve"])?;
    ensure!(join(&open, "late").is_err(), "the open invitation still works");
    assert_eq!(revoked["invited_remaining"][0], "admin:early");
    run(&cluster, "access revoke eve --with-invited")?;
    ensure!(
        run(&cluster, &format!("--tls-dir {} tenant ls", cluster.path("early").display())).is_err()
    );

    let slip = run(&cluster, "access invite viewer slip")?;
    let listed = cluster.json(&["access", "invitations"])?;
    cluster.ok(&["access", "cancel", listed[0]["id"].as_str().context("an id")?])?;
    ensure!(join(&slip, "slip").is_err());
    cluster.shut_down()
}
