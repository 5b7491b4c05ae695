//! Checks that this host has what a domain needs. libvirt would notice most of it only after the
//! disks have been taken, which fences the old guest permanently.

use crate::Result;
use crate::domain::tools::virsh;
use crate::domain::xml::{attribute, child};
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use roxmltree::{Document, Node};
use std::path::Path;

/// Fails with the first thing that is missing. Calls libvirt, and so may block.
pub(super) fn check(xml: &str) -> Result<()> {
    let document = Document::parse(xml).or_failure("the stored XML")?;
    let root = document.root_element();
    let lacks = |what: String| Err(fail::not_found(format!("it lacks {what}")));
    for node in
        root.descendants().filter(|node| node.ancestors().all(|it| !it.has_tag_name("metadata")))
    {
        if let Some(file) = needed_file(node).filter(|file| !Path::new(file).exists()) {
            return lacks(file.to_owned());
        }
        if !node.has_tag_name("interface") {
            continue;
        }
        if let Some(network) = attribute(node, "source", "network") {
            if virsh(&["net-list", "--name"], "")?.lines().all(|line| line.trim() != network) {
                return lacks(format!("the active network {network}"));
            }
        } else if let Some(bridge) = attribute(node, "source", "bridge")
            && !Path::new("/sys/class/net").join(bridge).exists()
        {
            return lacks(format!("the bridge {bridge}"));
        }
    }
    check_machine(root)
}

fn needed_file<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    match node.tag_name().name() {
        "emulator" | "loader" | "kernel" | "initrd" => node.text(),
        "nvram" => node.attribute("template"),
        "disk" => attribute(node, "source", "file"),
        _ => None,
    }
}

/// Checks KVM, the machine type and the CPU model.
fn check_machine(root: Node<'_, '_>) -> Result<()> {
    let of_type = |name| child(root, "os").and_then(|os| attribute(os, "type", name));
    let wanted = [
        ("virttype", root.attribute("type")),
        ("arch", of_type("arch")),
        ("machine", of_type("machine")),
    ];
    let options =
        wanted.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?)));
    let options = Vec::from_iter(options);
    let with = |command: &[&str], input: &str| {
        virsh(
            &Vec::from_iter(command.iter().copied().chain(options.iter().map(String::as_str))),
            input,
        )
    };
    with(&["domcapabilities"], "").context("it cannot run this kind of machine")?;
    // Compare the CPU only for a KVM guest. Under emulation, libvirt tolerates missing CPU
    // features.
    let has_model = |cpu: &Node<'_, '_>| {
        child(*cpu, "model").is_some() && root.attribute("type") == Some("kvm")
    };
    if let Some(cpu) = child(root, "cpu").filter(has_model) {
        let cpu = &root.document().input_text()[cpu.range()];
        with(&["hypervisor-cpu-compare", "/dev/stdin", "--error"], cpu)
            .context("its CPU differs")?;
    }
    Ok(())
}
