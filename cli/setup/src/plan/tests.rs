//! One host becomes three, and every run twice.

use super::*;

fn on(text: &str) -> Address {
    crate::mds_on(text).expect("an address")
}

fn request(address: &str, disks: &[&str]) -> SetupRequest {
    let disks = disks.iter().map(|dir| Disk::mounted(Path::new(dir)).expect(dir)).collect();
    let host = format!("node-{}", &address[address.len() - 1..]);
    SetupRequest {
        address: on(address),
        host,
        zone: None,
        keeps_other_zones: false,
        pool: None,
        registered_ports: vec![],
        changes_address: false,
        one_host: false,
        arbiter: false,
        new_mds: false,
        join: vec![],
        disks,
        tls: Some("/tls".into()),
    }
}

/// Does what the plan says; it must have nothing to do then.
fn apply(request: &SetupRequest, files: &mut HostFiles) -> SetupPlan {
    let done = plan(request, files).expect("a plan");
    for (path, text) in &done.write {
        match path.strip_prefix("chunkserver/").and_then(|name| name.strip_suffix(".toml")) {
            Some(name) => drop(files.chunkservers.insert(name.to_owned(), text.clone())),
            None if path == MDS_FILE => files.mds = Some(text.clone()),
            None => files.client = Some(text.clone()),
        }
    }
    let again = plan(request, files).expect("a second run");
    assert_eq!(
        (again.write, again.units),
        (vec![], done.units.clone()),
        "a second run changes nothing"
    );
    done
}

fn chunkserver(files: &HostFiles, name: &str) -> ChunkserverConfig {
    read_chunkserver(name, &files.chunkservers[name]).expect("a configuration")
}

fn mds(files: &HostFiles) -> MdsConfig {
    read_mds(files.mds.as_deref().expect("a file")).expect("a configuration")
}

fn refusal(request: &SetupRequest, files: &HostFiles) -> String {
    let error = plan(request, files).expect_err("refused").chain();
    assert!(!error.contains('\n'), "{error}");
    error
}

#[test]
fn an_arbiter_has_only_an_mds_node_until_it_is_given_a_disk() {
    let mut files = HostFiles::default();
    let mut arbiter = SetupRequest { arbiter: true, ..request("10.0.0.3", &[]) };
    assert!(refusal(&arbiter, &files).contains("--token"));
    arbiter.join = vec![on("10.0.0.1")];
    assert_eq!(apply(&arbiter, &mut files).units, ["ogee-mds"]);
    assert_eq!(apply(&request("10.0.0.3", &[]), &mut files).units, ["ogee-mds"]);
    apply(&request("10.0.0.3", &["/srv/disk1"]), &mut files);
    assert!(refusal(&arbiter, &files).contains("third machine"));
}

#[test]
fn a_gateway_follows_its_host_to_a_new_address_unless_it_is_on_another_network() {
    for [old, new] in [["10.0.0.1:4420", "10.1.0.1:4420"], ["10.9.0.1:4420"; 2]] {
        let mut files = HostFiles::default();
        apply(&request("10.0.0.1", &[]), &mut files);
        files.client = files.client.map(|text| with_nvme_gateway(&text, old.parse().ok()));
        apply(&SetupRequest { changes_address: true, ..request("10.1.0.1", &[]) }, &mut files);
        assert_eq!(nvme_gateway(&files.client.expect("a file")), new.parse().ok());
    }
}

#[test]
fn one_host_has_three_zones() {
    let mut files = HostFiles::default();
    let one = SetupRequest { one_host: true, ..request("10.0.0.1", &[]) };
    let done = apply(&one, &mut files);
    let units =
        ["ogee-mds", "ogee-chunkserver@disk1", "ogee-chunkserver@disk2", "ogee-chunkserver@disk3"];
    assert_eq!(done.units, units);
    assert_eq!(done.folders, [1, 2, 3].map(|n| PathBuf::from(format!("/var/lib/ogee/disk{n}"))));
    let mds = mds(&files);
    let second = chunkserver(&files, "disk2");
    assert!(mds.tls.is_some() && second.tls == mds.tls);
    assert_eq!((mds.node, mds.bootstrap, mds.peers.len()), (1, true, 0));
    assert_eq!((second.zone.as_str(), second.host.as_str()), ("node-1-disk2", "node-1"));
    assert_eq!(
        (second.listen.to_string().as_str(), &second.mds[..]),
        ("10.0.0.1:7101", &[mds.listen][..])
    );
    let two = SetupRequest { disks: request("10.0.0.1", &["/srv/a", "/srv/b"]).disks, ..one };
    assert!(refusal(&two, &HostFiles::default()).contains("name 3 disks"));
}

#[test]
fn one_host_becomes_three() {
    let mut first = HostFiles::default();
    let mut third = HostFiles::default();
    apply(&request("10.0.0.1", &["/srv/disk1"]), &mut first);
    let joins = SetupRequest {
        join: vec![on("10.0.0.1"), on("10.0.0.2")],
        ..request("10.0.0.3", &["/srv/disk1"])
    };
    apply(&joins, &mut third);
    let third_mds = mds(&third);
    assert_eq!((third_mds.node, third_mds.bootstrap, third_mds.peers.len()), (0, true, 2));
    let all = ["10.0.0.3:7000", "10.0.0.1:7000", "10.0.0.2:7000"]
        .map(|addr| addr.parse().expect("an address"));
    let disk = chunkserver(&third, "disk1");
    assert_eq!(
        (disk.data_dir, disk.zone.as_str(), &disk.mds[..]),
        ("/srv/disk1/ogee".into(), "node-3", &all[..])
    );
    let hears =
        SetupRequest { join: vec![on("10.0.0.2"), on("10.0.0.3")], ..request("10.0.0.1", &[]) };
    let done = apply(&hears, &mut first);
    assert_eq!((done.write.len(), done.folders.len(), done.new_units), (3, 0, false));
    assert_eq!(
        (mds(&first).node, mds(&first).peers.len(), chunkserver(&first, "disk1").mds.len()),
        (1, 2, 3)
    );
    let client = first.client.as_deref().expect("a file");
    assert!(client.ends_with("\nOGEE_MDS=10.0.0.1:7000,10.0.0.2:7000,10.0.0.3:7000\n"), "{client}");
}

#[test]
fn a_disk_is_added_in_the_zone_of_its_host() {
    let mut files = HostFiles::default();
    apply(
        &SetupRequest { zone: Some("rack-7".to_owned()), ..request("10.0.0.1", &["/srv/disk1"]) },
        &mut files,
    );
    apply(&request("10.0.0.1", &["/srv/disk2"]), &mut files);
    let new = chunkserver(&files, "disk2");
    assert_eq!((new.zone.as_str(), new.listen.port()), ("rack-7", 7101));
    let taken = refusal(&request("10.0.0.1", &["/mnt/disk1"]), &files);
    assert!(taken.contains("/mnt/disk1/ogee") && taken.contains("another name"), "{taken}");
    assert_eq!(
        apply(&request("10.0.0.1", &[]), &mut files).write,
        [],
        "no folder where disks are named"
    );
}

#[test]
fn what_a_person_wrote_stays() {
    let mut files = HostFiles::default();
    apply(&request("10.0.0.1", &["/srv/disk1"]), &mut files);
    let edited = files
        .mds
        .take()
        .expect("a file")
        .replace("cluster = \"ogee\"", "# ours\ncluster = \"prod\"\ntrash_hours = 48");
    files.mds = Some(edited);
    let hears = SetupRequest { join: vec![on("10.0.0.2")], ..request("10.0.0.1", &[]) };
    apply(&hears, &mut files);
    assert!(files.mds.as_deref().is_some_and(|text| text.contains("# ours\n")));
    assert_eq!((mds(&files).trash_hours, mds(&files).peers.len()), (48, 1));
    let many_lines = files.mds.take().expect("a file").replace("peers = [", "peers = [\n");
    files.mds = Some(many_lines);
    let more = SetupRequest { join: vec![on("10.0.0.3")], ..hears };
    assert!(refusal(&more, &files).contains("by hand: peers = [{ addr = \"10.0.0.2:7000\" }, "));
    assert!(refusal(&request("10.0.0.9", &[]), &files).contains("listen"));
}

#[test]
fn the_configuration_of_another_cluster_is_left_alone() {
    let with = |client: &str| HostFiles { client: Some(client.to_owned()), ..HostFiles::default() };
    let wanted = request("10.0.0.1", &["/srv/disk1"]);
    assert!(
        refusal(&wanted, &with("OGEE_MDS=10.9.9.9:7000\n"))
            .contains("another cluster, 10.9.9.9:7000")
    );
    for (client, expected) in [
        ("OGEE_MDS=mds.example:7000\n", None),
        ("OGEE_MDS=\"10.0.0.1:7000\"\n", None),
        (
            "OGEE_TLS_DIR=/etc/ogee/tls",
            Some("OGEE_TLS_DIR=/etc/ogee/tls\nOGEE_MDS=10.0.0.1:7000\n"),
        ),
    ] {
        let done = plan(&wanted, &with(client)).expect("a plan");
        let written =
            done.write.iter().find(|(path, _)| path == CLIENT_FILE).map(|(_, text)| text.as_str());
        assert_eq!(written, expected, "{client}");
    }
}

#[test]
fn names_that_cannot_be_instances_are_refused() {
    for bad in ["/", "/srv/my disk", "/srv/.."] {
        assert_eq!(Disk::mounted(Path::new(bad)), None, "{bad}");
    }
}

#[test]
fn the_daemons_user_is_found() {
    let users = "root:x:0:0::/root:/bin/sh\nbroken\nogee:x:998:997:Ogee:/:/usr/sbin/nologin\n";
    assert_eq!(ids_of(users, "ogee"), Some((998, 997)));
    assert_eq!(ids_of(users, "oge"), None);
}

/// An example with each setting that is commented out.
fn complete(example: &str) -> String {
    let setting = |line: &str| {
        line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).map(str::to_owned)
    };
    example.lines().map(|line| setting(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

#[test]
fn the_packaged_examples_name_every_setting_and_its_default() {
    let mds = include_str!("../../../../packaging/examples/mds.toml");
    let short = read_mds(mds).expect("valid");
    let whole = read_mds(&complete(mds)).expect("valid");
    assert!(whole.metrics.is_some() && whole.tls.is_some());
    assert_eq!(MdsConfig { metrics: None, tls: None, ..whole }, short);
    let disk = include_str!("../../../../packaging/examples/chunkserver.toml");
    let read = |text: &str| read_chunkserver("chunkserver.toml", text).expect("valid");
    let short = read(disk);
    let whole = read(&complete(disk));
    let keys = |text: &str| toml::from_str::<toml::Table>(text).expect("a table").len();
    assert_eq!(keys(&complete(disk)), toml::Table::try_from(&whole).expect("a table").len());
    let defaults = ChunkserverConfig {
        metrics: None,
        tls: None,
        drive: None,
        capacity_bytes: None,
        reserve_bytes: None,
        ..whole
    };
    assert_eq!(defaults, short);
}

#[test]
fn names_are_written_as_names() {
    let mut files = HostFiles::default();
    apply(&SetupRequest { join: vec![on("node1")], ..request("node2", &[]) }, &mut files);
    apply(&SetupRequest { join: vec![on("node3")], ..request("node2", &[]) }, &mut files);
    let disk = chunkserver(&files, "disk1");
    assert_eq!(disk.listen.to_string(), "node2:7100");
    assert_eq!(disk.mds, ["node2", "node1", "node3"].map(on));
    assert!(files.client.expect("a file").ends_with("=node2:7000,node1:7000,node3:7000\n"));
}

#[test]
fn a_new_mds_replaces_the_old_nodes_in_every_file() {
    let mut files = HostFiles::default();
    let host = || request("10.0.0.3", &["/srv/disk1"]);
    apply(&SetupRequest { join: vec![on("10.0.0.1")], ..host() }, &mut files);
    apply(&SetupRequest { new_mds: true, ..host() }, &mut files);
    assert_eq!(chunkserver(&files, "disk1").mds, [on("10.0.0.3")]);
    assert!(!files.client.expect("a file").contains("10.0.0.1"));
}

fn used(mut request: SetupRequest, host: &str) -> SetupRequest {
    let former = DiskPlacement { host: host.into(), zone: "rack-7".into(), pool: "slow".into() };
    request.disks.last_mut().expect("a disk").former = Some(former);
    request
}

#[test]
fn a_used_disk_keeps_its_pool_but_its_zone_only_on_its_own_host() {
    for (former_host, zone) in [("node-1", "rack-7"), ("node-2", "node-1")] {
        let mut files = HostFiles::default();
        apply(&used(request("10.0.0.1", &["/srv/new", "/srv/old"]), former_host), &mut files);
        let [new, old] = ["new", "old"].map(|name| chunkserver(&files, name));
        assert_eq!([new.zone, old.zone, new.pool, old.pool], [zone, zone, "default", "slow"]);
    }
}

#[test]
fn a_zone_is_for_the_whole_host_and_a_pool_for_the_named_disks() {
    let mut files = HostFiles::default();
    apply(&request("10.0.0.1", &["/srv/a", "/srv/b"]), &mut files);
    let second = || request("10.0.0.1", &["/srv/b"]);
    let done = apply(&SetupRequest { pool: Some("slow".into()), ..second() }, &mut files);
    assert_eq!(done.restarts, [(chunkserver_unit("b"), on("10.0.0.1").with_port(7101))]);
    let done = apply(&SetupRequest { zone: Some("r".into()), ..second() }, &mut files);
    assert_eq!(done.new_zones.len(), 2);
    let [a, b] = ["a", "b"].map(|name| chunkserver(&files, name));
    assert_eq!([a.zone, b.zone, a.pool, b.pool], ["r", "r", "default", "slow"]);
    files.chunkservers.clear();
    assert_eq!(apply(&request("10.0.0.1", &[]), &mut files).units, [MDS_UNIT], "no folder instead");
}

#[test]
fn daemons_and_metrics_follow_a_new_address() {
    let mut files = HostFiles::default();
    apply(
        &SetupRequest { join: vec![on("10.0.0.2")], ..request("10.0.0.1", &["/srv/a"]) },
        &mut files,
    );
    files.client = files.client.map(|text| with_metrics(&text, Some(true), &on("10.0.0.1")));
    files.mds = files.mds.map(|text| format!("metrics = \"10.0.0.1:9000\"\n{text}"));
    assert_eq!(apply(&request("10.0.0.1", &["/srv/b"]), &mut files).restarts, []);
    let moved = SetupRequest { changes_address: true, ..request("10.1.0.1", &[]) };
    let done = apply(&moved, &mut files);
    assert_eq!((done.restarts.len(), done.nodes), (3, vec![on("10.1.0.1"), on("10.0.0.2")]));
    apply(&SetupRequest { join: vec![on("10.1.0.2")], ..moved }, &mut files);
    assert!(!format!("{files:?}").contains("10.0."), "{files:?}");
    assert!(format!("{files:?}").contains("10.1.0.1:9000"), "{files:?}");
}

#[test]
fn the_partitions_of_a_drive_stay_in_one_zone() {
    let on_drive = |zone: &str, disks: &[&str]| {
        let mut request = request("10.0.0.1", disks);
        request.disks.iter_mut().for_each(|disk| disk.drive = Some("ab-12".into()));
        SetupRequest { zone: Some(zone.into()), keeps_other_zones: true, ..request }
    };
    let mut files = HostFiles::default();
    apply(&request("10.0.0.1", &["/srv/other"]), &mut files);
    apply(&on_drive("x", &["/srv/a", "/srv/b"]), &mut files);
    let refusal = plan(&on_drive("y", &["/srv/c"]), &files).expect_err("a second zone");
    assert!(refusal.chain().contains("use --zone x"), "{refusal:?}");
    apply(&on_drive("y", &["/srv/a"]), &mut files);
    let zones = ["a", "b", "other"].map(|name| chunkserver(&files, name).zone);
    assert_eq!(zones, ["y", "y", "node-1"]);
}
