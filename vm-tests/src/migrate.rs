//! Live migration of a guest from one QEMU to another.
//!
//! Both QEMUs are [`Vm`]s, and the guest's serial line continues at the destination. After a
//! successful migration, the source stays paused and connected to its daemon until the test ends
//! it.

use crate::qmp::Qmp;
use crate::vm::Vm;
use anyhow::{Result, ensure};
use ogee_test_support::wait;
use serde_json::{Value, json};
use std::path::Path;

/// A bandwidth that is effectively unlimited.
pub const UNLIMITED: u64 = 1 << 40;
/// Allowed downtime. It is high so that a migration converges even if the guest dirties memory
/// faster than the machine can copy it.
const DOWNTIME_LIMIT_MS: u64 = 10_000;

/// A migration in progress.
#[derive(Debug)]
pub struct Migration {
    source: Qmp,
}

impl Migration {
    /// Starts migrating the guest from `source` to `destination` over the socket `path`.
    pub fn begin(
        source: &mut Vm,
        destination: &mut Vm,
        path: &Path,
        bytes_per_second: u64,
    ) -> Result<Self> {
        let uri = json!({ "uri": format!("unix:{}", path.display()) });
        destination.qmp()?.execute("migrate-incoming", &uri)?;
        let mut source = source.qmp()?;
        let limits =
            json!({ "downtime-limit": DOWNTIME_LIMIT_MS, "max-bandwidth": bytes_per_second });
        source.execute("migrate-set-parameters", &limits)?;
        source.execute("migrate", &uri)?;
        Ok(Self { source })
    }

    /// The result of QEMU's `query-migrate`.
    pub fn info(&mut self) -> Result<Value> {
        self.source.execute("query-migrate", &json!({}))
    }

    /// Waits until some guest memory has been sent. Fails if the migration ends first.
    pub fn wait_active(&mut self) -> Result<()> {
        wait::for_value("an active migration", || {
            let info = self.info()?;
            let status = info["status"].as_str().unwrap_or_default();
            ensure!(
                ["setup", "active", "none"].contains(&status),
                "the migration has ended: {info}"
            );
            Ok(info["ram"]["transferred"]
                .as_u64()
                .filter(|bytes| status == "active" && *bytes > 128 << 10)
                .map(drop))
        })
    }

    /// Asks QEMU to cancel the migration.
    pub fn cancel(&mut self) -> Result<()> {
        self.source.execute("migrate_cancel", &json!({})).map(drop)
    }

    /// Waits for the migration to end and returns QEMU's report. Fails unless the status is
    /// `wanted`: `completed`, `failed` or `cancelled`.
    pub fn wait_end(&mut self, wanted: &str) -> Result<Value> {
        wait::for_value(&format!("a migration {wanted}"), || {
            let info = self.info()?;
            let status = info["status"].as_str().unwrap_or_default().to_owned();
            let over = ["completed", "failed", "cancelled"].contains(&status.as_str());
            ensure!(
                !over || status == wanted,
                "the migration is {status}, {wanted} was expected: {info}"
            );
            Ok(over.then_some(info))
        })
    }
}

/// Migrates the guest from `source` to `destination` and waits until it runs there.
pub fn move_guest(source: &mut Vm, destination: &mut Vm, path: &Path) -> Result<()> {
    let mut migration = Migration::begin(source, destination, path, UNLIMITED)?;
    migration.wait_end("completed")?;
    wait_running(destination)
}

/// Waits until the guest of this QEMU runs.
pub fn wait_running(vm: &mut Vm) -> Result<()> {
    let mut qmp = vm.qmp()?;
    wait::for_value("a running guest", || Ok((qmp.status()? == "running").then_some(())))
}
