//! The SDK and its examples in Rust, C and Python, on a real cluster.

use anyhow::{Context, Result, ensure};
use ogee_sdk::blocking::Client;
use ogee_sdk::{
    Access, CloneOptions, Config, CreateOptions, ErrorKind, ListOptions, RollbackOptions,
};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::second_pool::SecondPool;
use ogee_testkit::sites::start_worker;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Seek, SeekFrom, Write};
use std::task::Waker;

fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(&Config::new().dev_dir(cluster.path("cluster")))?)
}

/// Runs a script in the cluster's folder. `$BINDINGS` has sources, and `$BUILT` what cargo has
/// made.
fn shell(cluster: &Cluster, script: &str) -> Result<String> {
    let output = cluster
        .command_of("sh", &["-ec", script])
        .env("BINDINGS", concat!(env!("CARGO_MANIFEST_DIR"), "/../../bindings"))
        .env("BUILT", cluster.program().parent().context("a folder")?)
        .env("PKG_CONFIG_PATH", cluster.path("usr/lib/pkgconfig"))
        .env("LD_LIBRARY_PATH", cluster.path("usr/lib"))
        .env("PYTHONPATH", cluster.path("usr"))
        .output()?;
    ensure!(
        output.status.success(),
        "{script}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Installs both libraries in the cluster's folder, and compiles the C programs.
fn with_libraries(cluster: Cluster) -> Result<Cluster> {
    const INSTALL: &str = r#"
        "$BINDINGS/c/install.sh" "$BUILT/libogee.so" "$PWD/usr"
        cp -r "$BINDINGS/python/ogee" usr/
        cp "$BUILT/lib_ogee.so" usr/ogee/_ogee.abi3.so
        flags="-Wall -Werror $(pkg-config --cflags --libs ogee)"
        for name in examples/first examples/backup examples/iops tests/checks; do
            cc -o "${name#*/}" "$BINDINGS/c/$name.c" $flags
        done
        cc -shared -fPIC -o plugin.so "$BINDINGS/c/examples/nbdkit.c" $flags"#;
    shell(&cluster, INSTALL)?;
    Ok(cluster)
}

fn in_each_language(example: &str) -> [String; 3] {
    [
        format!("\"$BUILT/examples/{example}\""),
        format!("./{example}"),
        format!("python3 \"$BINDINGS/python/examples/{example}.py\""),
    ]
}

#[test]
#[ignore = "system test"]
fn incremental_copies_in_each_language_are_equal_with_a_killed_chunkserver() -> Result<()> {
    let cluster = with_libraries(Cluster::start("sdk-backup", 3, 1)?)?;
    for program in in_each_language("first") {
        assert_eq!(shell(&cluster, &program)?, "4096 bytes changed at 8192\n");
    }
    let client = connect(&cluster)?;
    let mut rng = StdRng::seed_from_u64(47);
    let mut model = vec![0; (20 << 20) + 512];
    client.create_volume("v", model.len() as u64, &CreateOptions::new())?;
    let mut first = vec![];
    for round in 0..5 {
        let is_rolled_back = round == 3;
        if is_rolled_back {
            client.rollback(&["v@s0".into()], &RollbackOptions::new())?;
            model.clone_from(&first);
        }
        let volume = client.open("v", Access::Write)?;
        model.resize(model.len() + 1536, 0);
        volume.resize(model.len() as u64)?;
        let mut cursor = volume.cursor();
        for n in 0..40 {
            if (round, n) == (1, 20) {
                cluster.kill("cs-2")?;
            }
            let len = rng.random_range(1..20_000);
            let at =
                if n == 0 { model.len() - len } else { rng.random_range(0..model.len() - len) };
            rng.fill(&mut model[at..at + len]);
            cursor.seek(SeekFrom::Start(at as u64))?;
            cursor.write_all(&model[at..at + len])?;
        }
        let at = rng.random_range(0..30_000) * 512;
        model[at..at + (2 << 20)].fill(0);
        volume.discard(at as u64, 2 << 20)?;
        client.create_snapshot("v", &format!("s{round}"))?;
        let mut old = String::new();
        match round {
            0 => first.clone_from(&model),
            _ => old = format!("v@s{}", round - 1),
        }
        for (n, program) in in_each_language("backup").iter().enumerate() {
            let said = shell(&cluster, &format!("{program} v@s{round} copy{n} {old}"))?;
            ensure!(
                std::fs::read(cluster.path(&format!("copy{n}")))? == model,
                "{program}, round {round}"
            );
            let read: u64 = said.trim_end_matches(" bytes read\n").parse()?;
            ensure!(is_rolled_back || read < 800_000, "{program} is not incremental: {said}");
        }
    }
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn c_callers_are_clean_under_valgrind() -> Result<()> {
    const RUN: &str = r#"
        checked="valgrind -q --error-exitcode=99 --fair-sched=yes --leak-check=full
            --show-leak-kinds=definite --errors-for-leak-kinds=definite"
        $checked ./checks
        head -c 1M /dev/urandom >image
        $checked nbdkit -U - ./plugin.so volume=disk \
            --run 'nbdcopy image "$uri" && nbdcopy "$uri" copy' 2>said || cat said >&2
        cmp image copy
        # The server is a child of nbdkit, so its exit code is lost.
        if grep == said >&2; then exit 1; fi
        ./iops disk 1000
        "$BUILT/examples/iops" disk 1000"#;
    // Under Valgrind, the first call is close to its deadline even without a TLS handshake.
    let cluster = with_libraries(Cluster::start_plain("sdk-c", 3, 1)?)?;
    cluster.ok(&["volume", "create", "disk", "--size", "1M"])?;
    shell(&cluster, RUN)?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn python_copes_with_forks_signals_and_any_buffer() -> Result<()> {
    let cluster = with_libraries(Cluster::start("sdk-python", 3, 1)?)?;
    shell(&cluster, "python3 \"$BINDINGS/python/tests/checks.py\"")?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn asyncio_copes_with_cancellations_closed_loops_and_forks() -> Result<()> {
    let cluster = with_libraries(Cluster::start("sdk-aio", 1, 1)?)?;
    let said = shell(&cluster, "python3 \"$BINDINGS/python/examples/many.py\"")?;
    assert_eq!(said, "131072 bytes of data\n");
    shell(&cluster, "python3 \"$BINDINGS/python/tests/aio.py\"")?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn c_and_python_manage_tenants_hosts_owners_and_keys() -> Result<()> {
    const RUN: &str = r#"
        cc -o manage "$BINDINGS/c/tests/manage.c" -Wall -Werror $(pkg-config --cflags --libs ogee)
        ./manage
        python3 "$BINDINGS/python/tests/manage.py""#;
    let cluster = with_libraries(Cluster::start("sdk-manage", 1, 1)?)?;
    cluster.join("host h1")?;
    cluster.ok(&["access", "invite", "operator", "paula"])?;
    shell(&cluster, RUN)?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn c_and_python_read_a_volume_during_its_lazy_restore() -> Result<()> {
    const RUN: &str = r#"
        export OGEE_REPO_CONFIG=s.toml
        python3 "$BINDINGS/python/tests/restore.py"
        ./backup for-c@s c
        python3 "$BINDINGS/python/examples/backup.py" for-python@s python
        cmp image c
        cmp image python"#;
    let cluster = with_libraries(Cluster::start("sdk-lazy", 3, 1)?)?;
    let url = format!("file://{}", cluster.path("repo").display());
    let config = format!("mds = {:?}\n[[repository]]\nname = 'main'\nurl = {url:?}", cluster.mds());
    std::fs::write(cluster.path("s.toml"), config)?;
    shell(&cluster, "head -c 2M /dev/urandom >image")?;
    cluster.ok(&["image", "import", "image", "v", "--format", "raw"])?;
    cluster.ok(&["backup", "init", "--repo", &url])?;
    cluster.ok(&["backup", "create", "v", "--repo", &url])?;
    let snapclone = cluster.spawn(&["daemon", "snapclone", "--config", "s.toml"])?;
    shell(&cluster, RUN)?;
    drop(snapclone);
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn python_moves_and_mirrors_volumes() -> Result<()> {
    let mut east = with_libraries(Cluster::start("sdk-east", 1, 1)?)?;
    let mut west = Cluster::start("sdk-west", 1, 1)?;
    let daemons = (start_worker(&mut west, &[])?, SecondPool::start(&mut east, "fast", 1)?);
    let dir = west.path("cluster");
    // Each client must find the certificates of its own cluster.
    let python = "env -u OGEE_MDS -u OGEE_TLS_DIR OGEE_DIR=cluster python3";
    // The program revokes a peer in the end.
    east.logs().begin_faults()?;
    west.logs().begin_faults()?;
    shell(&east, &format!(r#"{python} "$BINDINGS/python/tests/sites.py" {dir:?}"#))?;
    drop(daemons);
    east.shut_down()?;
    west.shut_down()
}

#[test]
#[ignore = "system test"]
fn python_exports_volumes_over_nvme() -> Result<()> {
    let mut cluster = with_libraries(Cluster::start("sdk-nvme", 1, 1)?)?;
    cluster.start_nvme_gateways(2)?;
    shell(&cluster, "python3 \"$BINDINGS/python/tests/nvme.py\"")?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn the_cinder_backend_works_as_a_tenant() -> Result<()> {
    const RUN: &str = r#"
        mkdir usr
        cp -r "$BINDINGS/python/ogee" "$BINDINGS/../integrations/cinder/ogee_cinder" usr/
        cp "$BUILT/lib_ogee.so" usr/ogee/_ogee.abi3.so
        python3 "$BINDINGS/../integrations/cinder/tests/checks.py" cinder"#;
    let mut cluster = Cluster::start("sdk-cinder", 1, 1)?;
    cluster.start_nvme_gateways(1)?;
    cluster.ok(&["tenant", "create", "cloud"])?;
    cluster.join("operator cinder --tenant cloud")?;
    shell(&cluster, RUN)?;
    cluster.shut_down()
}

fn kind<T>(result: ogee_sdk::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
#[ignore = "system test"]
fn handles_do_what_a_new_user_expects() -> Result<()> {
    let cluster = Cluster::start("sdk-handles", 3, 1)?;
    let client = connect(&cluster)?;
    client.create_volume("v", 66 << 20, &CreateOptions::new())?;
    let volume = client.open("v", Access::Write)?;
    assert_eq!(kind(client.open("v", Access::Steal)), Some(ErrorKind::Attached));
    assert_eq!(kind(volume.write_at(&[1; 512], 1)), Some(ErrorKind::Misaligned));
    assert_eq!(kind(volume.write_at(&[1; 512], u64::MAX - 511)), Some(ErrorKind::OutOfRange));

    let long: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(270_336);
    let mut found = vec![1; long.len()];
    volume.write_at(&long, 512)?;
    volume.read_at(&mut found, 512)?;
    ensure!(found == long, "an IO of more than 64 MiB differs");
    let mut cursor = volume.cursor();
    cursor.seek(SeekFrom::End(-700))?;
    assert_eq!(cursor.read_to_end(&mut vec![])?, 700);

    // A runtime that is gone leaves nothing behind, and a cancelled write keeps its place.
    for byte in [1, 2] {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let mut context = std::task::Context::from_waker(Waker::noop());
        drop(Box::pin(volume.as_async().write_at(&long[..4 << 20], 0)).as_mut().poll(&mut context));
        runtime.block_on(volume.as_async().write_at(&[byte; 512], 3 << 20))?;
        volume.flush()?;
        volume.read_at(&mut found[..512], 3 << 20)?;
        assert_eq!(found[..512], [byte; 512]);
    }

    let intruder = connect(&cluster)?.open("v", Access::Steal)?;
    intruder.write_at(&[3; 512], 0)?;
    assert_eq!(kind(volume.write_at(&[4; 512], 0)), Some(ErrorKind::Fenced));
    volume.close()?;
    assert_eq!(kind(volume.flush()), Some(ErrorKind::Closed));
    drop(intruder);
    ogee_test_support::wait::until("the detach", || client.volume("v").is_ok_and(|v| !v.attached));

    let again = CreateOptions::new().exist_ok(true).labels([("request", "1")]);
    let made = client.create_volume("f/a", 512, &again)?;
    assert_eq!(client.create_volume("f/a", 512, &again)?, made);
    assert_eq!(kind(client.create_volume("f/a", 1024, &again)), Some(ErrorKind::AlreadyExists));
    let again = CloneOptions::new().exist_ok(true).labels([("request", "1")]);
    assert_eq!(
        client.clone_volume(&made, "g/b", &again)?,
        client.clone_volume(&made, "g/b", &again)?
    );
    assert_eq!(kind(client.clone_volume("v", "g/b", &again)), Some(ErrorKind::AlreadyExists));
    let listing = ListOptions::new().labels([("request", "1")]).limit(1);
    let next = client.list_volumes(&listing)?.next.context("a second page")?;
    let last = client.list_volumes(&listing.after(next))?;
    assert_eq!((&last.volumes[0].path[..], last.next), ("g/b", None));
    cluster.shut_down()
}
