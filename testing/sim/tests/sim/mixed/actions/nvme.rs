//! NVMe/TCP exports, which the operator creates whenever it boots a guest through the gateways.

use super::super::guest::Attachment;
use super::super::operator::Operator;
use super::unless_gone;
use crate::operator::at_last;
use anyhow::Result;
use ogee_common::name::id_text;
use ogee_proto::mds as m;

pub(in super::super) async fn export(op: &mut Operator, vm: usize) -> Result<Attachment> {
    let mds = op.mds_of(vm);
    let mut subsystems = vec![];
    for id in op.vms[vm].disks() {
        let request = m::CreateNvmeExportRequest {
            path: id_text(id),
            hosts: vec![m::NewNvmeHost { nqn: op.vms[vm].guest.host_nqn(), chap: false }],
            exist_ok: true,
            ..Default::default()
        };
        let export = at_last(|| mds.create_nvme_export(request.clone())).await?;
        op.vms[vm].exports.push(export.id);
        subsystems.push(export.nqn);
    }
    op.control.count("(nvme boot)");
    Ok(Attachment::Nvme { site: op.vms[vm].site, subsystems })
}

pub(in super::super) async fn unexport(op: &mut Operator, vm: usize) -> Result<()> {
    let mds = op.mds_of(vm);
    for id in std::mem::take(&mut op.vms[vm].exports) {
        let export = Some(m::NvmeExportName { id, ..Default::default() });
        let request = m::DeleteNvmeExportRequest { export, force: true };
        unless_gone(op, at_last(|| mds.delete_nvme_export(request.clone())).await)?;
    }
    Ok(())
}
