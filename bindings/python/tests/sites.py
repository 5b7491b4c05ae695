"""Moves a volume, mirrors it to the dev cluster in argv[1], and fails over."""

import sys

import ogee


def refused(kind, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ogee.Error as error:
        assert error.kind == kind, error
    else:
        raise AssertionError(f"{call.__name__} was not refused")


with ogee.Client() as east, ogee.Client(dev_dir=sys.argv[1]) as west:
    volume = east.create_volume("prod/db", 1 << 20)
    with east.open(volume, write=True) as disk:
        assert east.plan_move(volume, "fast").from_pool == "default"
        task = east.start_move(volume, "fast")
        disk.write(b"x" * 4096, 0)
        assert east.wait_for_move(task).pool == "fast"
    assert east.task_progress(task).state == "done"
    refused("not-found", east.clone_volume, volume, "copy", pool="nosuch")
    for _ in range(2):
        copy = east.clone_volume(volume, "copy", pool="default", labels={"a": "b"}, exist_ok=True)
        assert (copy.pool, copy.moving_to) == ("default", None), copy

    peer = west.add_peer("east", east.invite_peer("west"))
    assert west.wait_for_peer("east").state == peer.state == "paired"
    assert [it.fingerprint for it in east.peers()] == [peer.fingerprint]
    assert west.set_peer("east", addresses=peer.addresses).addresses == peer.addresses
    assert [west.set_secondary("east", keep={"last": 5})] == west.secondary_settings()
    mirror = {"peer": "west", "interval_seconds": 600}
    for empty in {"folders": []}, {"tenant": "", "labels": {"a": "b"}}:
        refused("invalid-argument", east.create_policy, name="dr", filter=empty, mirror=mirror)
    policy = east.create_policy(name="dr", filter={"folders": ["prod"]}, mirror={"peer": "west"})
    east.set_policy("dr", policy.revision, policy.spec | {"mirror": mirror})
    [policy] = east.policies()
    assert (policy.mirrored, policy.spec["mirror"]["interval_seconds"]) == (1, 600)
    begun = east.try_change_mirrors("sync", paths=[volume], timeout=0)
    ended = east.try_change_mirrors("sync", paths=[volume], since_unix_ms=begun.since_unix_ms)
    assert begun.waits_for and not ended.waits_for
    assert east.mirrors(after_id=volume.id) == []
    assert [(it.role, it.disk_id) for it in west.mirrors()] == [("secondary", volume.disk_id)]
    [change] = west.change_mirrors("rehearse", all=True)
    with west.open(change.made, write=True) as disk:
        assert disk.read(4096, 0) == b"x" * 4096
        refused("attached", west.end_rehearsal, "rehearsal")
    west.set_labels(west.create_volume("other", 512), {"ogee-rehearsal": "rehearsal"})
    assert [it.path for it in west.end_rehearsal("rehearsal")] == [change.made]
    refused("invalid-argument", east.change_mirrors, "demote")
    refused("not-found", east.revoke_peer, "north")
    refused("not-found", east.remove_policy, "none")
    refused("needs-confirmation", east.remove_policy, "dr")
    refused("in-use", east.remove_peer, "west")
    east.change_mirrors("demote", policy="dr")
    assert east.volume(volume).mirror_role == "demoted"
    assert [it.mirror.role for it in west.change_mirrors("promote", "prod")] == ["secondary"]
    assert [it.role for it in west.mirrors()] == ["primary"]

    assert west.add_peer("east", east.invite_peer("west")).state == "paired"
    assert not west.set_peer("east", addresses=[]).fixed_addresses
    refused("needs-confirmation", west.set_secondary, "east", keep={"last": 2})
    assert west.set_secondary("east", keep={"last": 2}, paused=True, confirm=True).paused
    assert west.revoke_peer("east").state == "unpaired"
