//! Certificates of one minute are renewed and another host is revoked, under a guest that verifies
//! what it writes. `OGEE_RENEWALS` sets their number. After four, the first ones have expired.

use anyhow::{Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;
use std::time::Duration;

#[test]
#[ignore = "needs QEMU"]
fn renewals_and_a_revocation_cost_a_verifying_guest_no_error() -> Result<()> {
    let renewals = std::env::var("OGEE_RENEWALS").map_or(Ok(4), |text| text.parse())?;
    let image = Image::golden()?;
    let mut cluster = Cluster::start("renewal", 3, 3)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "vm1"])?;
    let own = cluster.join("host hv1")?;
    cluster.join("host hv2")?;
    cluster.ok(&["volume", "assign", "vm1", "hv1"])?;
    for dir in [&own, &cluster.path("cluster/tls/storage"), &cluster.path("cluster/tls/admin")] {
        cluster.redate(dir, Duration::ZERO, Duration::from_mins(1))?;
    }
    let socket = cluster.path("vm1.sock");
    let backend = cluster.serve_with("vm1", &socket, &["--tls-dir", &own.to_string_lossy()])?;
    let mut vm = Vm::boot("renewal", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "renewal")?;

    cluster.logs().expect("a connection is refused");
    wait::for_value("all to confirm", || {
        Ok(cluster.json(&["access", "revoke", "hv2"])?["unconfirmed"][0].is_null().then_some(()))
    })?;
    let certificate = || std::fs::read(own.join("cert.pem"));
    let mut last = certificate()?;
    for round in 0..renewals {
        last = wait::for_value("a renewal", || Ok(Some(certificate()?).filter(|c| *c != last)))?;
        // Open connections would hide a bad certificate.
        cluster.kill(&format!("cs-{}", round % 3 + 1))?;
        cluster.kill(&format!("mds-{}", round % 3 + 1))?;
        cluster.revive()?;
        hammer.goes_on(&mut vm)?;
    }
    ensure!(cluster.refused(&["--tls-dir", "hv2", "volume", "ls"])?.contains("is revoked"));
    let left = cluster.json(&["status"])?["certificate_seconds_left"].as_u64();
    ensure!(left.is_some_and(|left| left <= 60), "{left:?}");
    let metrics = cluster.metrics(&cluster.mds_leader()?)?;
    ensure!(metrics.contains("ogee_mds_certificate_left_seconds "));
    hammer.finish(&mut vm)?;
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
