//! Rewrites parts of a domain's XML, and leaves every other byte as it is.

use super::xml::{STATE_NAMESPACE, child, metadata};
use ogee_common::owner::{DiskId, Owner};
use roxmltree::Node;
use std::ops::Range;

/// Escapes a text for use in an element or in a quoted attribute.
pub(super) fn escaped(text: impl std::fmt::Display) -> String {
    let text = text.to_string().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('\'', "&apos;").replace('"', "&quot;")
}

/// Changes to one document. A change within a range that is replaced as a whole has no effect.
pub(super) struct XmlEdit<'a, 'x> {
    pub root: Node<'a, 'x>,
    changes: Vec<(Range<usize>, String)>,
}

impl<'a, 'x> XmlEdit<'a, 'x> {
    pub(super) const fn new(root: Node<'a, 'x>) -> Self {
        Self { root, changes: vec![] }
    }

    /// The children of `<devices>` with this name.
    pub(super) fn devices(&self, name: &'static str) -> Vec<Node<'a, 'x>> {
        let all = child(self.root, "devices").into_iter().flat_map(|devices| devices.children());
        all.filter(|node| node.has_tag_name(name)).collect()
    }

    pub(super) fn replace(&mut self, node: Node<'_, '_>, xml: impl Into<String>) {
        self.changes.push((node.range(), xml.into()));
    }

    pub(super) fn remove(&mut self, nodes: impl IntoIterator<Item = Node<'a, 'x>>) {
        nodes.into_iter().for_each(|node| self.replace(node, ""));
    }

    /// Changes the value of an attribute, if the element has it. An equal value keeps its spelling,
    /// because any change of the text counts as an edit of the definition.
    pub(super) fn set_attribute(
        &mut self,
        node: Node<'_, '_>,
        name: &str,
        value: impl std::fmt::Display,
    ) {
        let value = value.to_string();
        if let Some(attribute) = node.attribute_node(name).filter(|it| it.value() != value) {
            self.changes.push((attribute.range(), format!("{name}='{}'", escaped(value))));
        }
    }

    /// Replaces the content of an element, and keeps its attributes.
    pub(super) fn set_content(&mut self, node: Node<'_, '_>, xml: &str) {
        let name = node.tag_name().name();
        let attributes =
            node.attributes().map(|it| format!(" {}='{}'", it.name(), escaped(it.value())));
        self.replace(node, format!("<{name}{}>{xml}</{name}>", attributes.collect::<String>()));
    }

    fn set_text_of(&mut self, name: &str, text: &str) {
        if let Some(node) = child(self.root, name) {
            self.set_content(node, &escaped(text));
        }
    }

    /// Gives the domain the name and UUID of `vm`, and removes its MAC addresses, so that libvirt
    /// generates new ones.
    pub(super) fn set_identity(&mut self, vm: &Owner) {
        self.set_text_of("name", &vm.name);
        self.set_text_of("uuid", &vm.id);
        self.remove(self.devices("interface").into_iter().filter_map(|it| child(it, "mac")));
        // libvirt refuses an SMBIOS UUID that is not the domain's.
        let entries = child(self.root, "sysinfo").into_iter().flat_map(|it| it.descendants());
        self.remove(entries.filter(|entry| entry.attribute("name") == Some("uuid")));
    }

    /// Changes the VM generation id, if the domain has one. A new value tells the guest that it was
    /// cloned or rolled back.
    pub(super) fn set_generation(&mut self, uuid: &str) {
        self.set_text_of("genid", uuid);
    }

    /// Makes the UEFI variables a file with this path, if the guest has any.
    pub(super) fn set_nvram(&mut self, path: &std::path::Path) {
        let Some(os) = child(self.root, "os") else { return };
        let path = escaped(path.display());
        match child(os, "nvram") {
            Some(nvram) if child(nvram, "source").is_some() => {
                self.set_content(nvram, &format!("<source file='{path}'/>"));
            }
            Some(nvram) => self.set_content(nvram, &path),
            None => {
                let after_type = child(os, "type").map(|it| it.range().end..it.range().end);
                self.changes.extend(after_type.map(|at| (at, format!("<nvram>{path}</nvram>"))));
            }
        }
    }

    /// Replaces the id of the state volume in the domain's metadata, if there is one.
    pub(super) fn set_state_volume(&mut self, disk: DiskId) {
        if let Some(node) = metadata(self.root, STATE_NAMESPACE) {
            self.set_attribute(node, "disk", disk);
        }
    }

    /// Removes everything that Ogee keeps in the `<metadata>`.
    pub(super) fn remove_ogee_metadata(&mut self) {
        let is_ours = |node: &Node<'_, '_>| {
            node.tag_name().namespace().is_some_and(|it| it.starts_with("urn:ogee:"))
        };
        let all = child(self.root, "metadata").into_iter().flat_map(|it| it.children());
        self.remove(all.filter(is_ours));
    }

    /// The changed `<domain>` element, without anything that came before or after it.
    pub(super) fn finish(mut self) -> String {
        let text = self.root.document().input_text();
        self.changes.sort_by_key(|(range, _)| (range.start, range.end));
        let Range { start: mut done, end } = self.root.range();
        let mut xml = String::new();
        for (range, replacement) in &self.changes {
            if range.start >= done {
                xml += &text[done..range.start];
                xml += replacement;
                done = range.end;
            }
        }
        xml + &text[done..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::owner::OwnerKind;
    use roxmltree::Document;

    fn edited(xml: &str, change: impl FnOnce(&mut XmlEdit<'_, '_>)) -> String {
        let document = Document::parse(xml).unwrap();
        let mut edit = XmlEdit::new(document.root_element());
        change(&mut edit);
        edit.finish()
    }

    #[test]
    fn a_copy_gets_its_own_name_uuid_and_mac_addresses() {
        let vm = Owner { kind: OwnerKind::Vm, id: "2".into(), name: "a<b".into() };
        let xml = "<?xml version='1.0'?><domain><name>x</name><uuid>1</uuid><devices>\
                   <interface><mac address='m'/><model/></interface></devices></domain>";
        assert_eq!(
            edited(xml, |edit| edit.set_identity(&vm)),
            "<domain><name>a&lt;b</name><uuid>2</uuid><devices>\
             <interface><model/></interface></devices></domain>"
        );
    }

    /// libvirt 11.3 writes double quotes within `<metadata>`, and single ones everywhere else.
    #[test]
    fn setting_the_same_value_changes_no_text() {
        let xml = r#"<state disk="a"/>"#;
        let set = |value| edited(xml, |edit| edit.set_attribute(edit.root, "disk", value));
        assert_eq!([set("a"), set("b")], [xml, "<state disk='b'/>"]);
    }

    #[test]
    fn the_path_of_the_uefi_variables_is_replaced_in_each_of_its_spellings() {
        for (old, new) in [
            ("", "<nvram>/n</nvram>"),
            ("<nvram template='t'>/o</nvram>", "<nvram template='t'>/n</nvram>"),
            ("<nvram><source file='/o'/></nvram>", "<nvram><source file='/n'/></nvram>"),
        ] {
            let xml = |nvram| format!("<domain><os><type/>{nvram}</os></domain>");
            assert_eq!(edited(&xml(old), |edit| edit.set_nvram("/n".as_ref())), xml(new));
        }
    }
}
