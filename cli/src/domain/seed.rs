//! cloud-init's seed, for its data source NoCloud.
//!
//! The seed is a volume that stays with the VM. virt-install's own seed is a local file, which
//! prevents a migration, and its VM powers off at the first reboot. The VM's identity is also in
//! its SMBIOS serial number, which cloud-init prefers. So a clone can keep the seed as it is.

use super::draft::DraftVm;
use super::tools::{command, printed};
use crate::Result;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_common::owner::Owner;
use ogee_proto::mds;
use ogee_sdk::{Access, CreateOptions, Selector};
use std::path::Path;

/// The device name of the seed disk. It is the last letter, so that disks which are added later get
/// `vdb`, `vdc` and so on.
pub(super) const TARGET: &str = "vdz";
/// Without `dsmode`, cloud-init would apply the user data before the network is up.
const SERIAL_START: &str = "ds=nocloud;dsmode=net;";

pub(super) fn serial(vm: &Owner) -> String {
    format!("{SERIAL_START}h={};i={}", vm.name, vm.id)
}

/// Replaces the SMBIOS serial number in a domain's XML with that of `vm`, so that cloud-init sees a
/// new instance. A serial number that [`serial`] did not generate is left unchanged.
pub(super) fn with_serial(xml: &str, vm: &Owner) -> String {
    let Some((before, rest)) = xml.split_once(&format!("'serial'>{SERIAL_START}")) else {
        return xml.to_owned();
    };
    format!("{before}'serial'>{}{}", serial(vm), rest.trim_start_matches(|c| c != '<'))
}

/// Builds the seed: an ISO 9660 image, padded to a whole number of MiB.
pub(super) fn image(vm: &Owner, user_data: &Path, network: Option<&Path>) -> Result<Vec<u8>> {
    let read = |path: &Path| std::fs::read(path).on_file("read", path);
    let meta_data = format!("instance-id: {}\nlocal-hostname: \"{}\"\n", vm.id, vm.name);
    let mut files = vec![("meta-data", meta_data.into_bytes()), ("user-data", read(user_data)?)];
    files.extend(network.map(read).transpose()?.map(|bytes| ("network-config", bytes)));
    // Use a private folder, because user data often contains secrets.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let folder = tempfile::Builder::new().permissions(private).tempdir();
    let folder = folder.or_failure("create a temporary folder")?;
    for (name, bytes) in files {
        let path = folder.path().join(name);
        std::fs::write(&path, bytes).on_file("write", &path)?;
    }
    for program in ["xorrisofs", "genisoimage", "mkisofs"] {
        let mut make = command(program, &["-quiet", "-J", "-r", "-V", "cidata"]);
        if let Ok(mut done) = make.arg(folder.path()).output() {
            printed(program, &done)?;
            done.stdout.resize(done.stdout.len().next_multiple_of(1 << 20), 0);
            return Ok(done.stdout);
        }
    }
    Err(fail::failure("--cloud-init needs xorrisofs; install the package xorriso"))
}

/// Puts the image into a new volume beside the VM's first one.
pub(super) async fn add(
    draft: &mut DraftVm,
    first: &mds::Volume,
    image: &[u8],
    hosts: &[String],
) -> Result<mds::Volume> {
    // If the VM's first disk is encrypted, encrypt the seed too, because user data often contains
    // passwords.
    let key = first.key.as_ref().map(|key| key.name.as_str());
    let options = CreateOptions::new().pool(&first.pool_name).encrypt(key);
    let path = format!("{}-seed", first.path);
    let made = draft.client.create_volume(&path, image.len() as u64, &options).await;
    let seed = draft.add(made, hosts).await?;
    let volume = draft.client.open(Selector::volume_id(seed.id), Access::Write).await?;
    let written = volume.write_at(image, 0).await;
    written.and(volume.close().await)?;
    Ok(seed)
}
