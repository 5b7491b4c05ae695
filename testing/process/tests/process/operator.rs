//! A random operator at work for a while, and two faults that he must find. `make operator` runs
//! him for longer.

use anyhow::{Result, ensure};
use ogee_torture::operator::{Plan, Plant, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_is_typed_every_page_is_what_it_should_be() -> Result<()> {
    let report = run(Plan { seed: 1, steps: 200, plant: None }).await?;
    eprintln!("{report:?}");
    let (done, refused) =
        report.commands.values().fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    ensure!(done > 60 && refused > 15 && report.kills > 3, "the operator did little");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_faults_are_found() -> Result<()> {
    for (plant, why) in [(Plant::WrongSector, "page 3"), (Plant::TakeFirst, "lost its disk")] {
        let found = run(Plan { seed: 2, steps: 200, plant: Some(plant) }).await;
        let Err(error) = found else { anyhow::bail!("{plant:?} was not found") };
        ensure!(
            format!("{error:#}").contains(why),
            "{plant:?}: something else was found: {error:#}"
        );
    }
    Ok(())
}
