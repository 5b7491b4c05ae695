//! Both formats against `qemu-img`, and holes where there are zeros.

use super::*;
use crate::copy_out::copy_out;
use ogee_cli_support::progress::Progress;
use ogee_client::{BlockDevice, MemoryDevice};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const SIZE: usize = (9 << 20) + 12_288;

/// Data in the middle, at the very end, and zeros that were written.
async fn device() -> MemoryDevice {
    let device = MemoryDevice::new(SIZE);
    let pattern: Vec<u8> = (0..200_000u32).map(|i| (i % 249) as u8 + 1).collect();
    let pattern = Bytes::from(pattern).slice(0..199_680);
    device.write(3 << 20, pattern.clone()).await.expect("written");
    device.write(SIZE as u64 - 4096, pattern.slice(0..4096)).await.expect("written");
    device.write(0, Bytes::from(vec![0; 8192])).await.expect("written");
    device
}

fn new(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).expect("created")
}

async fn export(sink: ImageSink) -> u64 {
    let device = device().await;
    let sink = copy_out(&device, sink, &Progress::new("test", 0, true)).await.expect("copied");
    sink.finish().expect("finished")
}

fn qemu_img(args: &[&str]) {
    let done = Command::new("qemu-img").args(args).output().expect("qemu-img runs");
    assert!(done.status.success(), "qemu-img {args:?}: {done:?}");
}

#[tokio::test]
#[ignore = "needs qemu-img"]
async fn both_formats_hold_the_device_and_are_sparse() {
    let dir = tempfile::tempdir_in("/var/tmp").expect("a folder");
    let expected = dir.path().join("expected");
    let bytes =
        device().await.read(0, u32::try_from(SIZE).expect("fits")).await.expect("read").to_vec();
    std::fs::write(&expected, &bytes).expect("written");
    let raw = dir.path().join("a.raw");
    let qcow2 = dir.path().join("a.qcow2");

    let data_bytes = export(ImageSink::raw(new(&raw), &raw, SIZE as u64).expect("started")).await;
    assert_eq!(data_bytes, 49 * 4096 + 4096, "the runs of non-zero pages");
    assert_eq!(std::fs::read(&raw).expect("read"), bytes);
    let meta = std::fs::metadata(&raw).expect("stat");
    assert!(meta.blocks() * 512 < 1 << 20, "{} blocks for a mostly empty file", meta.blocks());

    export(ImageSink::qcow2(new(&qcow2), &qcow2, SIZE as u64)).await;
    let qcow2 = qcow2.to_str().expect("UTF-8");
    let expected = expected.to_str().expect("UTF-8");
    qemu_img(&["check", "-f", "qcow2", qcow2]);
    qemu_img(&["compare", "-f", "raw", "-F", "qcow2", expected, qcow2]);
    assert!(std::fs::metadata(qcow2).expect("stat").len() < 1 << 20);
}
