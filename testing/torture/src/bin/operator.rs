//! `operator [SEED [STEPS]]`: the random operator of `ogee_torture::operator`, for
//! `make test-all ONLY=operator`.

use anyhow::{Context, Result};
use ogee_torture::operator::{Plan, run};

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let mut numbers = std::env::args()
        .skip(1)
        .map(|word| word.parse::<u32>().with_context(|| format!("invalid number {word:?}")));
    let seed = numbers.next().transpose()?.unwrap_or(1);
    let steps = numbers.next().transpose()?.unwrap_or(1000);
    let report = run(Plan { seed: seed.into(), steps, bug: None }).await?;
    println!(
        "seed {seed}: {steps} steps, {} pages compared, {} daemons killed, no difference",
        report.pages,
        report.kills + report.pair_kills
    );
    for (command, (done, refused)) in report.commands {
        println!("{command:16} done {done:5}, refused {refused:5}");
    }
    Ok(())
}
