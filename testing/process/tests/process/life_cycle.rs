//! The life cycle as people type it: what outlives its source, odd sizes, and words of other tools.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;

/// Runs commands that are separated by semicolons, and returns what the last one printed.
fn run(cluster: &Cluster, commands: &str) -> Result<String> {
    let one = |_, line: &str| cluster.ok(&line.split_whitespace().collect::<Vec<_>>());
    commands.split(';').try_fold(String::new(), one)
}

fn import(cluster: &Cluster, name: &str, bytes: usize) -> Result<Vec<u8>> {
    let image: Vec<u8> = (1..=251).cycle().take(bytes).collect();
    std::fs::write(cluster.path("image"), &image)?;
    run(cluster, &format!("image import image {name} --format raw")).map(|_| image)
}

#[test]
#[ignore = "system test"]
fn a_deleted_template_serves_its_clone_and_is_freed_by_a_flatten() -> Result<()> {
    let mut cluster = Cluster::start("life-cycle", 3, 1)?;
    for disk in cluster.json(&["disk", "ls"])?.as_array().context("a list")? {
        assert_eq!(disk["addr"], cluster.daemon(&format!("cs-{}", disk["id"]))?.addr.to_string());
    }
    import(&cluster, "tpl", 4 << 20)?;
    let content = cluster.checksum("tpl")?;
    run(&cluster, "snapshot create tpl@v1; volume clone tpl@v1 k; snapshot create k@s tpl@s")?;
    run(&cluster, "volume resize k +1G; volume resize tpl --size +512B")?;
    let said = run(&cluster, "snapshot rollback k@s --whole-group")?;
    assert_eq!(cluster.checksum("tpl")?, content);
    let undo = said.split_once("to undo this: ogee").context("an undo")?.1;
    run(&cluster, &undo.replace("&& ogee", ";"))?;
    assert_eq!(cluster.json(&["volume", "show", "k"])?["size_bytes"], (1 << 30) + (4 << 20));
    run(&cluster, "snapshot rollback k@s; snapshot delete tpl@s")?;
    ensure!(
        cluster
            .refused(&["snapshot", "rollback", "k@s", "--whole-group"])?
            .contains("only 1 of the 2")
    );
    cluster.refused(&["snapshot", "create", "tpl@x", "id:1@y"])?;

    run(&cluster, "volume rm tpl --with-snapshots")?;
    let restored = run(&cluster, "trash restore tpl")?;
    for advice in restored.lines().filter_map(|line| line.strip_prefix("still deleted: ogee ")) {
        run(&cluster, advice)?;
    }
    ensure!(run(&cluster, "volume delete tpl --now")?.contains("ogee snapshot ls id:1"));
    ensure!(run(&cluster, "snapshot list")?.contains("id:1@v1 (of the deleted tpl)"));
    assert_eq!(cluster.checksum("id:1@v1")?, content);
    let socket = cluster.path("v1.sock");
    cluster.serve_with("id:1@v1", &socket, &["--read-only"])?.stop()?;
    run(&cluster, "volume rm id:1 --with-snapshots --now")?;
    assert_eq!(cluster.checksum("k")?, content);
    run(&cluster, "volume flatten k --wait")?;
    ensure!(cluster.refused(&["snapshot", "ls", "id:1"])?.contains("no volume"));
    wait::for_value("the deletions", || {
        Ok((cluster.json(&["status"])?["tasks"] == 0).then_some(()))
    })?;
    assert_eq!([cluster.checksum("k")?, cluster.checksum("k@s")?], [content.clone(), content]);

    cluster.stop("mds-1")?;
    let config = cluster.path("cluster/mds-1/mds.toml");
    let text = std::fs::read_to_string(&config)?;
    std::fs::write(&config, text.replace("trash_hours = 24", "trash_hours = 0"))?;
    cluster.revive()?;
    let said = run(&cluster, "snapshot rollback k@s")?;
    ensure!(said.contains("you cannot undo this"), "{said}");
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_size_that_ends_within_a_page_survives_every_kind_of_copy() -> Result<()> {
    let cluster = Cluster::start("odd-sizes", 3, 1)?;
    let url = format!("file://{}", cluster.path("repo").display());
    std::fs::write(cluster.path("repos"), format!("[[repository]]\nname = 'main'\nurl = '{url}'"))?;
    let known = "--repo-config repos";
    run(&cluster, &format!("backup init --repo main {known}"))?;
    for (v, bytes) in [("a", 512), ("b", (1 << 20) + 4096 + 1536)] {
        let mut image = import(&cluster, v, bytes)?;
        let content = |name: &str| -> Result<Vec<u8>> {
            run(&cluster, &format!("image export {name} out --force {known}"))?;
            Ok(std::fs::read(cluster.path("out"))?)
        };
        run(
            &cluster,
            &format!("backup create {v} --repo main {known}; backup restore {v} {v}1 --repo {url}"),
        )?;
        run(&cluster, &format!("backup restore {v} {v}2 --lazy --repo {url} {known}"))?;
        run(
            &cluster,
            &format!("image export {v} {v}.qcow2; image import {v}.qcow2 {v}3 --format qcow2"),
        )?;
        for copy in 1..=3 {
            ensure!(content(&format!("{v}{copy}"))? == image, "{v}{copy} differs");
        }
        run(&cluster, &format!("backup restore {v} {v}0 --sector-size 4096 --repo {url}"))?;
        image.resize(bytes.next_multiple_of(4096), 0);
        ensure!(content(&format!("{v}0"))? == image, "{v}0 differs");
        image.resize(bytes + 4608, 0);
        run(
            &cluster,
            &format!(
                "backup restore {v} {v}4 --lazy --repo main {known}; volume resize {v}4 +4608B"
            ),
        )?;
        run(
            &cluster,
            &format!("volume clone {v} {v}5 --size {}B; volume resize {v} +4608B", image.len()),
        )?;
        run(
            &cluster,
            &format!("backup create {v} --repo {url}; backup restore {v} {v}6 --repo {url}"),
        )?;
        for copy in 4..=6 {
            ensure!(content(&format!("{v}{copy}"))? == image, "{v}{copy} differs");
        }
    }
    // Without any repository or snapclone, the MDS cannot know that the name is wrong.
    let said = run(&cluster, "backup create a --repo typo --background")?;
    ensure!(said.contains("waits for a snapclone with repository \"typo\""), "{said}");
    cluster.shut_down()
}
