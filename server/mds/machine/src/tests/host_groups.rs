//! Who reaches a volume through a group, and what it takes to end that.

use crate::access;
use crate::access::commands::AccessCommand;
use crate::access::rows::MemberRow;
use crate::access::{host_groups, withdrawals};
use crate::command::{Command, Envelope};
use crate::test_machine::{GIB, TestMachine, open, tool};
use crate::volumes::info;
use crate::volumes::namespace::VolumeSelector;
use ogee_proto::MdsErrorKind as Kind;

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(String::from).collect()
}

/// Returns the names whose tickets the command withdraws.
fn change(b: &mut TestMachine, command: AccessCommand) -> Result<Vec<String>, Kind> {
    let known = b.read(withdrawals::revision);
    b.run(Command::Access(command)).map_err(|refusal| refusal.kind())?;
    let news = b.read(|tx| withdrawals::all(tx, known)).unwrap_or_default();
    Ok(news.list.into_iter().map(|one| one.name).collect())
}

fn group(b: &mut TestMachine, add: &str, remove: &str) -> Result<Vec<String>, Kind> {
    change(
        b,
        AccessCommand::ChangeGroup { group: "g".into(), add: words(add), remove: words(remove) },
    )
}

fn assign(b: &mut TestMachine, add: &str, remove: &str) -> Result<Vec<String>, Kind> {
    change(b, AccessCommand::Assign { path: "v".into(), add: words(add), remove: words(remove) })
}

fn reaches(b: &TestMachine, who: &str) -> bool {
    let volume = b.row("v").0;
    b.read(|tx| access::reaches(tx, &who.parse().unwrap(), volume))
}

fn run_on(b: &mut TestMachine, host: &str, command: Command) -> Result<(), Kind> {
    let caller = Some(host_groups::host(host));
    let envelope = Envelope { now_unix_ms: 1, request: None, caller, command };
    b.apply(&envelope).map(drop).map_err(|refusal| refusal.kind())
}

#[test]
fn all_has_each_host_that_joins_later_but_none_of_a_tenant() {
    let mut b = TestMachine::with_pool(1);
    b.create("v", GIB).unwrap();
    assign(&mut b, "group:all", "").unwrap();
    for principal in words("host:a host:b host:c@tenant") {
        let row = MemberRow { issued_unix_s: 1, expires_unix_s: 2 };
        change(&mut b, AccessCommand::NoteMember { principal, row }).unwrap();
    }
    assert!(reaches(&b, "host:a") && !reaches(&b, "host:c@tenant") && !reaches(&b, "host:d"));
    assert_eq!(b.read(|tx| info::assigned(tx, "a")).len(), 1);
    assert_eq!(assign(&mut b, "b", "group:all"), Ok(words("a")));
    assert!(!reaches(&b, "host:a"));
}

#[test]
fn neither_a_guest_nor_its_destination_loses_its_last_right() {
    let mut b = TestMachine::with_pool(1);
    let volume = b.create("v", GIB).unwrap().id;
    assign(&mut b, "group:g", "").unwrap();
    group(&mut b, "a b c", "").unwrap();
    run_on(&mut b, "a", open(VolumeSelector::Number(volume), 1, None)).unwrap();
    assert_eq!(group(&mut b, "", "c"), Ok(words("c")));
    let migrate = Command::BeginMigration { volume, to: tool(2), boot: None, replaces: None };
    assert_eq!(run_on(&mut b, "c", migrate.clone()), Err(Kind::Denied));
    run_on(&mut b, "b", migrate).unwrap();
    for host in ["a", "b"] {
        assert_eq!(group(&mut b, "", host), Err(Kind::Attached));
        assert_eq!(assign(&mut b, host, "group:g"), Err(Kind::Attached));
    }
    assign(&mut b, "a b", "").unwrap();
    assert_eq!(assign(&mut b, "", "a"), Ok(vec![]), "it is still in the group");
    assert_eq!(group(&mut b, "", "b"), Ok(words("b")), "it is still assigned by name");
}
