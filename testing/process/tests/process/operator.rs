//! A short run of the random operator, and two injected bugs that it must find.
//! `make test-all ONLY=operator` runs it for longer.

use anyhow::{Result, ensure};
use ogee_torture::operator::{InjectedBug, Plan, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn every_page_matches_the_model_after_random_commands() -> Result<()> {
    let report = run(Plan { seed: 1, steps: 200, bug: None }).await?;
    eprintln!("{report:?}");
    let (done, refused) =
        report.commands.values().fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    ensure!(done > 60 && refused > 15 && report.kills > 3, "the operator did little");
    ensure!(report.pair_kills > 1, "the pool of two replicas did not lose each disk");
    ensure!(report.commands.contains_key("volume move"), "no volume has moved");
    ensure!(report.commands.contains_key("rehearsal"), "the second site was hardly used");
    ensure!(report.nqns.len() > 1, "hardly anything was exported");
    ensure!(report.restores_of_each_kind() > 0, "a kind of restore never succeeded");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn injected_bugs_are_found() -> Result<()> {
    for (bug, why) in
        [(InjectedBug::WrongSector, "page 3"), (InjectedBug::TakeFirst, "lost its disk")]
    {
        let found = run(Plan { seed: 2, steps: 200, bug: Some(bug) }).await;
        let Err(error) = found else { anyhow::bail!("{bug:?} was not found") };
        ensure!(format!("{error:#}").contains(why), "{bug:?}: something else was found: {error:#}");
    }
    Ok(())
}
