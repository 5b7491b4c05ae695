// Goes on after bindings/python/tests/sites.py. The other site is the dev cluster in argv[1].
#include "expect.h"
#include <stdlib.h>
#include <unistd.h>

static int is_in(const ogee_info *info, void *pool) {
    return strcmp(info->pool, pool) == 0;
}

static int replicas_of(const ogee_pool *pool, void *name) {
    return strcmp(pool->name, name) == 0 ? pool->replicas : 0;
}

static int has_role(const ogee_mirror *mirror, void *role) {
    return strcmp(mirror->volume, "prod/db") == 0 && strcmp(mirror->role, role) == 0;
}

static int add_east(const char *token, void *west) {
    return ogee_add_peer(west, "east", token, NULL, NULL) ?: ogee_wait_for_peer(west, "east");
}

static int is_paused(const ogee_mirror *mirror, void *unused) {
    return strcmp(mirror->state, "paused") == 0;
}

static int is_from(const ogee_move_plan *plan, void *pool) {
    return strcmp(plan->from_pool, pool) == 0;
}

static int is_done(const ogee_progress *progress, void *unused) {
    return strcmp(progress->state, "done") == 0;
}

static int fix_addresses(const ogee_peer *peer, void *west) {
    return ogee_set_peer(west, peer->name, peer->addresses, NULL);
}

static int is_fixed(const ogee_peer *peer, void *unused) {
    return strstr(peer->json, "\"fixed_addresses\":true") != NULL;
}

static int write_back(const ogee_mirror_policy *policy, void *east) {
    if (strcmp(policy->name, "c")) return 0;
    assert(!strcmp(*policy->labels, "a=b") && !strcmp(*policy->except_labels, "x=y"));
    assert(policy->flags == OGEE_TOGETHER && !*policy->folders && policy->volume_count == 1);
    return ogee_set_mirror_policy(east, policy, OGEE_REPLACE) ?: *policy->volume_ids;
}

static int id_of(const ogee_info *info, void *unused) {
    return info->volume_id;
}

static int rounds_kept(const ogee_standby *standby, void *unused) {
    return standby->keep->last;
}

int main(int argc, char **argv) {
    ogee_client *east, *west;
    uint64_t task;
    assert(argc == 2);
    EXPECT(0, ogee_connect(NULL, &east));
    EXPECT(1, ogee_list_pools(east, replicas_of, "fast"));
    EXPECT(1, ogee_plan_move(east, "copy", "fast", is_from, "default"));
    EXPECT(-EEXIST, ogee_start_move(east, "copy", "default", 0, NULL));
    EXPECT(0, ogee_start_move(east, "copy", "fast", 0, &task));
    EXPECT(0, ogee_wait_for_move(east, task));
    EXPECT(1, ogee_task_progress(east, task, is_done, NULL));
    EXPECT(1, ogee_stat(east, "copy", is_in, "fast"));
    EXPECT(-ENOENT, ogee_clone(east, "copy", "c", 0, NEW(ogee_options, .pool = "nosuch"), NULL));

    unsetenv("OGEE_TLS_DIR");
    EXPECT(0, ogee_connect(NEW(ogee_config, .dev_dir = argv[1]), &west));
    ogee_mirror_selection *prod = NEW(ogee_mirror_selection, .paths = LIST("prod"));
    ogee_mirror_options *drill = NEW(ogee_mirror_options, .rehearsal = "drill");
    EXPECT(-EINVAL, ogee_change_mirrors(west, OGEE_MIRROR_PROMOTE, NULL, NULL, NULL, NULL));
    EXPECT(0, ogee_change_mirrors(west, OGEE_MIRROR_REHEARSE, prod, drill, NULL, NULL));
    EXPECT(0, ogee_end_rehearsal(west, "drill", 0));
    EXPECT(1, ogee_change_mirrors(west, OGEE_MIRROR_PROMOTE, prod, NULL, has_role, "standby"));
    EXPECT(1, ogee_list_mirrors(west, NULL, 0, 0, has_role, "primary"));

    EXPECT(0, ogee_invite_peer(east, "west", NULL, add_east, west));
    EXPECT(0, ogee_list_peers(west, fix_addresses, west));
    EXPECT(1, ogee_list_peers(west, is_fixed, NULL));
    EXPECT(0, ogee_set_peer(west, "east", "", NULL));
    EXPECT(0, ogee_list_peers(west, is_fixed, NULL));

    ogee_mirror_policy *policy = NEW(ogee_mirror_policy, .name = "c", .peer = "west",
                                     .interval_seconds = 600, .flags = OGEE_TOGETHER);
    EXPECT(-EINVAL, ogee_set_mirror_policy(east, policy, 0));
    uint64_t id = ogee_stat(east, "copy", id_of, NULL), since = 0;
    policy->labels = LIST("a=b");
    policy->except_labels = LIST("x=y");
    policy->volume_ids = &id;
    policy->volume_count = 1;
    EXPECT(0, ogee_set_mirror_policy(east, policy, 0));
    EXPECT(-EEXIST, ogee_set_mirror_policy(east, policy, 0));
    EXPECT(id, ogee_list_mirror_policies(east, write_back, east));

    ogee_mirror_selection *labelled = NEW(ogee_mirror_selection, .policy = "c");
    ogee_mirror_options *brief = NEW(ogee_mirror_options, .timeout_ms = 1, .since_unix_ms = &since);
    int synced;
    do {
        synced = ogee_change_mirrors(east, OGEE_MIRROR_SYNC, labelled, brief, NULL, NULL);
        EXPECT(since ? -ETIMEDOUT : 0, synced);
    } while (synced != 0 && usleep(100000) == 0);
    ogee_standby_changes *changes =
        NEW(ogee_standby_changes, .keep = NEW(ogee_keep, .last = 2), .paused = &(bool){true});
    EXPECT(-ECANCELED, ogee_set_standby(west, "east", changes, 0));
    EXPECT(0, ogee_set_standby(west, "east", changes, OGEE_CONFIRM));
    EXPECT(2, ogee_list_standby_settings(west, rounds_kept, NULL));
    EXPECT(1, ogee_list_mirrors(west, labelled, 0, 0, is_paused, NULL));
    EXPECT(0, ogee_remove_mirror_policy(east, "c", OGEE_CONFIRM));
    EXPECT(-EBUSY, ogee_remove_peer(west, "east"));
    EXPECT(0, ogee_revoke_peer(west, "east"));
    ogee_disconnect(east);
    ogee_disconnect(west);
}
