//! `ogee vm create`: from an image to a running VM.
//!
//! virt-install only defines the domain, and virsh starts it. So a start that fails leaves a domain
//! which libvirt can undefine with all its files.

use super::draft::DraftVm;
use super::seed;
use super::tools::{random_uuid, uuid, virsh};
use crate::host::ControlArgs;
use crate::volume::volume_size;
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail;
use ogee_common::name::VolumeRef;
use ogee_host::daemon::spec::Protocol;
use ogee_proto::mds;
use ogee_sdk::CloneOptions;
use ogee_vhost_blk::LIBVIRT_NBD_RECONNECT_SECONDS;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub(super) const EXAMPLES: &str = "\
Examples:
  ogee vm create web1 --image debian@v1 --size 20G --cloud-init user-data
  ogee vm create db1 --image debian@v1 --assign group:rack1 --memory 8192 --vcpus 4 --boot uefi

All other options go to virt-install. Unless you say otherwise, it gets
  --memory 2048 --osinfo linux2020 --graphics none --video vga
With --noreboot, the VM is not started. A failure or Ctrl-C removes what was made.";

/// Options of virt-install, and what it gets if none of them is given.
const DEFAULTS: [(&[&str], &str); 4] = [
    (&["--memory", "--ram", "-r"], "--memory=2048"),
    (&["--osinfo", "--os-variant"], "--osinfo=linux2020"),
    (&["--graphics", "--nographics", "--vnc"], "--graphics=none"),
    // The boot loader of an image may want a screen, even if nobody sees it.
    (&["--graphics", "--nographics", "--vnc", "--video"], "--video=vga"),
];
/// Options of virt-install that the user may not pass, because virt-install would then not define a
/// domain with the name and UUID that are recorded as the owner of the new volumes.
const REFUSED: [&str; 7] =
    ["--name", "-n", "--uuid", "--transient", "--print-xml", "--dry-run", "--reinstall"];

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// The name of the VM and of its volume
    #[arg(value_parser = names::plain)]
    pub name: String,
    /// The image to clone
    #[arg(long = "image", value_name = "IMAGE[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    from: VolumeRef,
    /// The disk's size, if it is to be larger than the image
    #[arg(long, value_parser = volume_size)]
    size: Option<u64>,
    /// User data for cloud-init; it goes into the volume NAME-seed
    #[arg(long, value_name = "FILE")]
    cloud_init: Option<PathBuf>,
    /// A network configuration for cloud-init; by default it uses DHCP
    #[arg(long, value_name = "FILE", requires = "cloud_init")]
    network_config: Option<PathBuf>,
    /// Use NBD instead of vhost-user
    #[arg(long)]
    nbd: bool,
    /// Hosts that may run the VM; may be repeated [default: group:all; for a tenant's operator, the
    /// tenant's hosts]
    #[arg(long, value_name = "HOST|group:GROUP")]
    assign: Vec<String>,
    /// The folder for its volumes [default: none; for a tenant's operator, the tenant]
    #[arg(long, value_parser = names::folder, default_value = "", hide_default_value = true)]
    folder: String,
    /// The domain's UUID; by default a random one
    #[arg(long, value_parser = uuid)]
    uuid: Option<String>,
    #[command(flatten)]
    control: ControlArgs,
    /// More options for virt-install; the -- may be left out
    #[arg(last = true, value_name = "OPTION")]
    options: Vec<String>,
}

impl CreateArgs {
    /// The value of `option` among the user's options for virt-install, or `None` if it is not
    /// given.
    fn passed(&self, option: &str) -> Option<&str> {
        let mut words = self.options.iter();
        let word = words.find(|word| word.split('=').next() == Some(option))?;
        let next = words.next().map_or("", String::as_str);
        Some(word.split_once('=').map_or(next, |(_, value)| value))
    }

    fn check(&self) -> Result<()> {
        if let Some(option) = REFUSED.iter().find(|option| self.passed(option).is_some()) {
            return Err(fail::usage(format!("{option} cannot go to virt-install; leave it out")));
        }
        match self.passed("--connect") {
            Some(uri) if uri != virsh(&["uri"], "")?.trim() => {
                Err(fail::usage(format!("instead of --connect, set LIBVIRT_DEFAULT_URI={uri}")))
            }
            _ => Ok(()),
        }
    }
}

/// Moves the options that `vm create` does not know behind a `--`, with their values. Leaves the
/// command lines of other commands as they are.
pub(crate) fn separate_options(top: &clap::Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let create = top.find_subcommand("vm").and_then(|vm| vm.find_subcommand("create"));
    let known = || create.into_iter().chain([top]).flat_map(clap::Command::get_arguments);
    let mut words = arguments.iter().cloned().peekable();
    let mut ours = Vec::from_iter(words.next());
    let mut theirs = vec![];
    let mut path = ["vm", "create"].into_iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        let long = text.strip_prefix("--").and_then(|rest| rest.split('=').next());
        let option = known().find(|option| long.is_some() && option.get_long() == long);
        if let Some(option) = option {
            ours.push(word);
            let needs_value = option.get_action().takes_values() && !text.contains('=');
            ours.extend(words.next_if(|_| needs_value));
        } else if path.next().is_some_and(|expected| expected != text) {
            return arguments;
        } else if text == "--" {
            theirs.extend(words.by_ref());
        } else if !text.starts_with('-') || ["-h", "--help", "--version"].contains(&&*text) {
            ours.push(word);
        } else {
            theirs.push(word);
            let is_value = |next: &OsString| !next.as_encoded_bytes().starts_with(b"-");
            theirs.extend(words.next_if(|next| !text.contains('=') && is_value(next)));
        }
    }
    ours.extend((!theirs.is_empty()).then(|| "--".into()));
    [ours, theirs].concat()
}

pub(super) async fn run(context: &Context, mut args: CreateArgs) -> Result<()> {
    args.check()?;
    super::apply_placement_defaults(context, &mut args.folder, &mut args.assign)?;
    let uuid = args.uuid.clone().map_or_else(random_uuid, Ok)?;
    let mut draft = DraftVm::new(context, &args.name, uuid, &args.control)?;
    let made = make(&mut draft, &args).await;
    draft.finish(made).await
}

/// Creates the volumes and the domain. Returns whether the VM was also started.
async fn make(draft: &mut DraftVm, args: &CreateArgs) -> Result<bool> {
    let image = |file| seed::image(&draft.owner, file, args.network_config.as_deref());
    let seed_image = args.cloud_init.as_deref().map(image).transpose()?;
    let path = format!("{}/{}", args.folder, args.name);
    let size = CloneOptions::new().size_bytes(args.size);
    let made =
        draft.client.clone_volume(args.from.to_string(), path.trim_matches('/'), &size).await;
    let first = draft.add(made, &args.assign).await?;

    let mut devices = vec![disk_option(&draft.folder, &first, "vda", args.nbd)];
    if let Some(image) = seed_image {
        let seed = seed::add(draft, &first, &image, &args.assign).await?;
        devices.push(disk_option(&draft.folder, &seed, seed::TARGET, args.nbd));
        devices.push(format!("--sysinfo=system.serial={}", seed::serial(&draft.owner)));
    }
    let mut options = Vec::from_iter(devices.iter().map(String::as_str));
    // vhost-user needs shared guest memory. Request it even if the disks use NBD, so that a
    // vhost-user disk can be hotplugged later.
    options.push("--memorybacking=source.type=memfd,access.mode=shared");
    for (names, default) in DEFAULTS {
        options.extend(names.iter().all(|name| args.passed(name).is_none()).then_some(default));
    }
    options.extend(args.options.iter().map(String::as_str));
    options.extend(["--import", "--noautoconsole", "--noreboot"]);
    let domain = draft.define("virt-install", &options).await?;
    draft.add_state(&domain, &first, &args.assign).await?;
    if domain.is_active || args.passed("--noreboot").is_some() {
        return Ok(domain.is_active);
    }
    draft.start(&domain).await.map(|()| true)
}

fn disk_option(folder: &Path, volume: &mds::Volume, target: &str, nbd: bool) -> String {
    let protocol = crate::libvirt::protocol(nbd);
    let socket = protocol.socket(folder, volume.disk()).display().to_string();
    let source = match protocol {
        Protocol::Nbd => format!(
            "type=network,source.protocol=nbd,source.host.transport=unix,\
             source.host.socket={socket},driver.discard=unmap,\
             blockio.logical_block_size={0},blockio.physical_block_size={0},\
             xpath1.set=./source/reconnect/@delay={LIBVIRT_NBD_RECONNECT_SECONDS},\
             xpath2.set=./@snapshot=no",
            volume.sector_bytes
        ),
        Protocol::VhostUser => format!(
            "type=vhostuser,xpath1.set=./source/@type=unix,xpath2.set=./source/@path={socket},\
             xpath3.set=./source/reconnect/@enabled=yes,xpath4.set=./source/reconnect/@timeout=1"
        ),
    };
    format!("--disk=target.dev={target},target.bus=virtio,driver.type=raw,{source}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn unknown_options_go_to_virt_install_with_their_values() {
        let separated = |line: &str| {
            let words = line.split(' ').map(OsString::from).collect();
            separate_options(&crate::args::Cli::command(), words).join(" ".as_ref())
        };
        assert_eq!(
            separated(
                "ogee --dir vm vm create -r 9 a --autostart --image=i --nbd --boot uefi --json"
            ),
            "ogee --dir vm vm create a --image=i --nbd --json -- -r 9 --autostart --boot uefi"
        );
        assert_eq!(
            separated("ogee vm create --vcpus=2 a --size 1G -- --cloud-init x"),
            "ogee vm create a --size 1G -- --vcpus=2 --cloud-init x"
        );
        for same in
            ["ogee volume clone vm create --x", "ogee vm rm --x", "ogee vm create -h", "ogee"]
        {
            assert_eq!(separated(same), same);
        }
    }
}
