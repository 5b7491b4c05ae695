//! What a CSI controller gains by enrolling nodes, and what it must not gain.

use super::access_tests::{change, from, is_denied, service, storage_network, three_tenants};
use super::rpc::MdsService;
use super::tests::{rpc, service_on};
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::access::rows::MemberRow;
use ogee_mds_machine::command::Command;
use ogee_proto::grpc::services::*;
use ogee_proto::mds as m;
use tonic::{Code, Status};

const CONTROLLER: &str = "operator:csi_a@own";

async fn enroll(s: &MdsService, caller: &str, node: &str) -> Result<m::Issued, Status> {
    let r = m::EnrollNodeRequest { node: node.into(), public_key: vec![4; 65].into() };
    Ok(s.enroll_node(from(caller, r)).await?.into_inner())
}

fn note(principal: &str) -> AccessCommand {
    let row = MemberRow { issued_unix_s: 1, expires_unix_s: 2 };
    AccessCommand::NoteMember { principal: principal.into(), row }
}

#[tokio::test(start_paused = true)]
async fn only_a_controller_enrolls_and_only_under_names_that_nobody_else_can_have() {
    let mut bench = three_tenants();
    change(&mut bench, note(CONTROLLER));
    let s = rpc(&service_on(bench, storage_network()).0);
    assert_eq!(enroll(&s, CONTROLLER, "x").await.unwrap().authority_key, None);
    for caller in [
        "operator:csi_a",
        "operator:csi_a@removed",
        "operator:csi_a_x@own",
        "host:csi_a_x",
        "service:y for operator:csi_a@own",
    ] {
        assert!(is_denied(&enroll(&s, caller, "n").await), "{caller}");
    }
    for node in ["", "b_n", "n@*", "n/own", &"n".repeat(253)] {
        assert_eq!(enroll(&s, CONTROLLER, node).await.unwrap_err().code(), Code::InvalidArgument);
    }
    for principal in [CONTROLLER, "operator:csi_a@foreign", "host:csi_a_n", "admin:csi_b"] {
        let r = m::InviteRequest { principal: principal.into(), groups: vec![] };
        assert!(is_denied(&s.invite(from(CONTROLLER, r.clone())).await));
        assert_eq!(s.invite(from("admin:ann", r)).await.is_ok(), principal == CONTROLLER);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_reach_the_volumes_of_all_hosts() {
    let s = service();
    enroll(&s, CONTROLLER, "x").await.unwrap();
    for (to, is_reached) in [("group:all", false), ("csi_a_x", true)] {
        let path = String::from("foreign/v");
        let stat = m::StatVolumeRequest { path: path.clone() };
        let assign = m::AssignVolumeRequest { path, add: vec![to.into()], ..Default::default() };
        s.assign_volume(from("admin:ann", assign)).await.unwrap();
        s.stat_volume(from("host:x", stat.clone())).await.unwrap();
        assert_eq!(s.stat_volume(from("host:csi_a_x", stat)).await.is_ok(), is_reached);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_enrolls_again_until_it_or_its_controller_is_revoked() {
    let s = service();
    let revoke = async |name: &str, with_invited| {
        let r = m::RevokeRequest { name: name.into(), even_if_unknown: true, with_invited };
        s.revoke(from("admin:ann", r)).await.unwrap().into_inner().invited_revoked
    };
    for node in ["n1", "n1", "n2"] {
        enroll(&s, CONTROLLER, node).await.unwrap();
    }
    revoke("csi_a_n1", false).await;
    assert!(is_denied(&enroll(&s, CONTROLLER, "n1").await));
    assert_eq!(revoke("csi_a", false).await, ["host:csi_a_n1"]);
    assert!(is_denied(&enroll(&s, CONTROLLER, "n2").await));
    s.renew_certificate(from("host:csi_a_n2", m::Empty {})).await.unwrap();
    assert_eq!(revoke("csi_a", true).await, ["host:csi_a_n1", "host:csi_a_n2"]);
}

#[test]
fn an_enrollment_that_a_revocation_overtakes_fails() {
    let mut bench = three_tenants();
    change(&mut bench, AccessCommand::Revoke { name: "csi_a".into() });
    assert!(bench.run(Command::Access(note("host:csi_a_n"))).is_err());
}
