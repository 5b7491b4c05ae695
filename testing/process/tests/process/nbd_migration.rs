//! Who may write a volume that is served over NBD on several hosts, and when. Real guests migrate
//! in `vm-tests`.

use anyhow::{Result, ensure};
use ogee_common::limits::CLIENT_REPORT_INTERVAL;
use ogee_proto::mds::TakeVolumeRequest;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::{HostDaemon, NbdServer};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

const PAGE: usize = 4096;

/// An NBD connection that uses the first page of its export.
pub(crate) struct Client {
    stream: UnixStream,
    size_bytes: u64,
}

impl Client {
    pub(crate) fn connect(socket: &Path) -> Result<Self> {
        let (stream, negotiated) = ogee_nbd::client::connect(socket, "", wait::WATCHDOG)?;
        stream.set_read_timeout(Some(wait::WATCHDOG))?;
        let mut client = Self { stream, size_bytes: negotiated.size_bytes };
        // After a reply, the daemon certainly knows of this client.
        client.flush().map(|()| client)
    }

    fn call(&mut self, command: u32, len: usize, payload: &[u8]) -> Result<()> {
        let head = [0x2560_9513, command, 0, 1, 0, 0, u32::try_from(len)?].map(u32::to_be_bytes);
        self.stream.write_all(&[head.as_flattened(), payload].concat())?;
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply)?;
        ensure!(reply[4..8] == [0; 4], "errno {}", reply[7]);
        Ok(())
    }

    pub(crate) fn read(&mut self) -> Result<u8> {
        self.call(0, PAGE, &[])?;
        let mut page = [0; PAGE];
        self.stream.read_exact(&mut page)?;
        Ok(page[0])
    }

    pub(crate) fn write(&mut self, byte: u8) -> Result<()> {
        self.call(1, PAGE, &[byte; PAGE])
    }

    fn flush(&mut self) -> Result<()> {
        self.call(3, 0, &[])
    }

    #[track_caller]
    fn assert_fenced(&mut self) {
        assert_eq!(self.write(0xee).expect_err("fenced").to_string(), "errno 108");
        assert_eq!(self.read().expect_err("fenced").to_string(), "errno 108");
    }
}

fn cluster(name: &str) -> Result<Cluster> {
    let cluster = Cluster::start(name, 3, 1)?;
    cluster.logs().expect("the volume was taken by another attach");
    cluster.logs().expect("the attach was ended by the MDS");
    cluster.ok(&["volume", "create", "vm", "--size", "16M"])?;
    Ok(cluster)
}

fn open(cluster: &Cluster, host: &HostDaemon, attach: &str) -> Result<Client> {
    host.nbd(cluster, attach)?;
    Client::connect(&host.socket("vm"))
}

fn refuses_to_steal(cluster: &Cluster, host: &HostDaemon) -> Result<()> {
    let socket = format!("--socket={}", host.socket("vm").display());
    let refusal = cluster.refused(&[
        "volume",
        "attach",
        "--nbd",
        "vm",
        "--steal",
        &socket,
        &host.control(),
    ])?;
    ensure!(refusal.contains("still uses"), "{refusal}");
    Ok(())
}

fn close(cluster: &Cluster, host: &HostDaemon, client: Client) -> Result<()> {
    drop(client);
    host.wait_for(cluster, "connected", false)?;
    host.nbd(cluster, "detach vm")
}

#[test]
#[ignore = "system test"]
fn a_normal_migration_logs_no_warning() -> Result<()> {
    let cluster = Cluster::start("nbd-quiet", 1, 1)?;
    cluster.ok(&["volume", "create", "vm", "--size", "16M"])?;
    let mut a = HostDaemon::start(&cluster, "nbd-quiet-a")?;
    let mut b = HostDaemon::start(&cluster, "nbd-quiet-b")?;
    let mut source = open(&cluster, &a, "attach vm")?;
    source.write(1)?;
    let mut destination = open(&cluster, &b, "attach vm --incoming")?;
    destination.write(2)?;
    a.wait_for(&cluster, "state", "fenced")?;
    cluster.logs().check()?;
    close(&cluster, &a, source)?;
    close(&cluster, &b, destination)?;
    a.stop()?;
    b.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_maintenance_can_start_just_after_a_migration() -> Result<()> {
    let cluster = Cluster::start("nbd-service", 1, 1)?;
    cluster.ok(&["volume", "create", "vm", "--size", "16M"])?;
    let mut a = HostDaemon::start(&cluster, "nbd-service-a")?;
    let mut b = HostDaemon::start(&cluster, "nbd-service-b")?;
    let source = open(&cluster, &a, "attach vm")?;
    let mut destination = open(&cluster, &b, "attach vm --incoming")?;
    // The guest's memory is copied, while the destination sends its first reports.
    std::thread::sleep(2 * CLIENT_REPORT_INTERVAL);
    destination.write(1)?;
    cluster.ok(&["host", "maintenance", "start", "dev-1", "--skip=redundancy,replicas,mds"])?;
    cluster.ok(&["host", "maintenance", "end", "dev-1"])?;
    close(&cluster, &a, source)?;
    close(&cluster, &b, destination)?;
    a.stop()?;
    b.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn only_a_write_takes_the_volume_and_the_source_never_gets_it_back() -> Result<()> {
    let cluster = cluster("nbd-moves")?;
    let mut a = HostDaemon::start(&cluster, "nbd-moves-a")?;
    let mut b = HostDaemon::start(&cluster, "nbd-moves-b")?;
    let mut source = open(&cluster, &a, "attach vm")?;
    ensure!(
        cluster.refused(&["volume", "attach", "--nbd", "vm", &b.control()])?.contains("--incoming")
    );

    // A cancelled migration. The destination sees even a segment that is placed after its start.
    let mut waiting = open(&cluster, &b, "attach vm --incoming")?;
    assert_eq!(waiting.read()?, 0);
    source.write(1)?;
    assert_eq!(waiting.read()?, 1);
    waiting.flush()?;
    b.nbd(&cluster, "attach vm")?;
    refuses_to_steal(&cluster, &b)?;
    close(&cluster, &b, waiting)?;
    a.nbd(&cluster, "attach vm")?;
    source.write(2)?;

    // Evicting a host that does not write leaves the writer alone.
    let request = TakeVolumeRequest { path: "vm".into(), force: true, from_host: "other".into() };
    let take = async { anyhow::Ok(cluster.connect().await?.mds().take_volume(request).await?) };
    assert_eq!(tokio::runtime::Runtime::new()?.block_on(take)?.client, None);

    // Both daemons restart during the next one.
    let _waiting = open(&cluster, &b, "attach vm --incoming")?;
    a.stop()?;
    b.kill();
    b.revive(&cluster)?;
    assert_eq!(b.listed(&cluster)?["state"], "incoming");
    a.revive(&cluster)?;
    let mut source = Client::connect(&a.socket("vm"))?;
    source.write(3)?;
    let mut destination = Client::connect(&b.socket("vm"))?;
    assert_eq!(destination.read()?, 3);
    destination.write(4)?;
    source.assert_fenced();
    source.flush()?;

    // Not by a restart, even when the volume is free; not by an attach while its client is there.
    close(&cluster, &b, destination)?;
    cluster.logs().expect("volume is not served");
    a.stop()?;
    a.revive(&cluster)?;
    assert_eq!(a.listed(&cluster)?["state"], "waiting");
    refuses_to_steal(&cluster, &a)?;
    a.nbd(&cluster, "detach vm --force")?;
    assert_eq!(open(&cluster, &a, "attach vm")?.read()?, 4);
    a.stop()?;
    b.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn an_idle_guest_gets_its_volume_and_an_outdated_one_does_not() -> Result<()> {
    let cluster = cluster("nbd-idle")?;
    cluster.logs().expect("can no longer migrate here");
    let mut a = HostDaemon::start(&cluster, "nbd-idle-a")?;
    let mut b = HostDaemon::start(&cluster, "nbd-idle-b")?;
    // An export without a client is a leftover, and leaves a free volume alone.
    a.nbd(&cluster, "attach vm")?;
    b.nbd(&cluster, "attach vm --incoming")?;
    a.nbd(&cluster, "detach vm")?;
    b.stop()?;
    b.revive(&cluster)?;
    assert_eq!(b.listed(&cluster)?["state"], "incoming");
    let source = open(&cluster, &a, "attach vm --steal")?;
    let mut idle = open(&cluster, &b, "attach vm --incoming")?;
    close(&cluster, &a, source)?;
    b.wait_for(&cluster, "state", "serving")?;

    // There is one destination at a time, and an intruder ends its right.
    let mut late = open(&cluster, &a, "attach vm --incoming")?;
    let refusal =
        cluster.refused(&["daemon", "nbd", "vm", "--incoming", "--listen=127.0.0.1:0"])?;
    ensure!(refusal.contains("is migrating"), "{refusal}");
    let intruder = NbdServer::start(&cluster, "nbd-idle-d", &["vm", "--steal"])?;
    let third = NbdServer::start(&cluster, "nbd-idle-c", &["vm", "--incoming"])?;
    Client::connect(&cluster.path("nbd-idle-c.nbd"))?.write(5)?;
    late.assert_fenced();
    idle.assert_fenced();

    // A leftover is replaced. A forced detach outdates a destination too.
    drop(late);
    a.wait_for(&cluster, "connected", false)?;
    let mut late = open(&cluster, &a, "attach vm --incoming")?;
    assert_eq!(late.read()?, 5);
    cluster.ok(&["snapshot", "create", "vm@s"])?;
    cluster.refused(&["snapshot", "rollback", "vm@s"])?;
    cluster.ok(&["volume", "detach", "vm", "--force"])?;
    late.assert_fenced();
    drop((late, idle));
    intruder.stop()?;
    third.stop()?;
    a.stop()?;
    b.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn an_export_waits_for_its_client_through_growth_a_rename_and_a_restart() -> Result<()> {
    let cluster = cluster("nbd-grows")?;
    let mut host = HostDaemon::start(&cluster, "nbd-grows-a")?;
    let mut client = open(&cluster, &host, "attach vm")?;
    for byte in [1, 2] {
        client.write(byte)?;
        cluster.ok(&["snapshot", "create", "vm@s"])?;
        host.nbd(&cluster, "attach vm@s")?;
        assert_eq!(Client::connect(&host.socket("vm@s"))?.read()?, byte, "the new snapshot");
        wait::for_value("its client to be gone", || {
            let all = cluster.json(&["volume", "attached", "--json", &host.control()])?;
            Ok((all[1]["connected"] == false).then_some(()))
        })?;
        cluster.ok(&["snapshot", "rm", "vm@s"])?;
    }
    host.nbd(&cluster, "detach vm@s")?;

    cluster.ok(&["volume", "resize", "vm", "--size", "32M"])?;
    assert_eq!(client.stream.read(&mut [0])?, 0, "the daemon closes the connection");
    drop(client);
    cluster.ok(&["volume", "rename", "vm", "new"])?;
    host.stop()?;
    host.revive(&cluster)?;
    let refusal = cluster.refused(&["volume", "detach", "--local", "new", &host.control()])?;
    ensure!(refusal.contains("is connected"), "{refusal}");
    let mut client = Client::connect(&host.socket("vm"))?;
    assert_eq!((client.size_bytes, client.read()?), (32 << 20, 2));
    drop(client);
    host.stop()?;
    cluster.shut_down()
}
