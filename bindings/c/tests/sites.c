// Goes on after bindings/python/tests/sites.py. The other site is the dev cluster in argv[1].
#include <assert.h>
#include <err.h>
#include <errno.h>
#include <ogee.h>
#include <stdlib.h>
#include <string.h>

#define EXPECT(wanted, call) \
    if ((call) != (wanted)) errx(1, "line %d: %s", __LINE__, ogee_last_error())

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
    return ogee_add_peer(west, "east", token, NULL);
}

static int is_paused(const ogee_mirror *mirror, void *unused) {
    return strcmp(mirror->state, "paused") == 0;
}

int main(int argc, char **argv) {
    ogee_client *east, *west;
    uint64_t task;
    assert(argc == 2);
    EXPECT(0, ogee_connect(NULL, 0, &east));
    EXPECT(1, ogee_list_pools(east, replicas_of, "fast"));
    EXPECT(-EEXIST, ogee_start_move(east, "copy", "default", 0, NULL));
    EXPECT(0, ogee_start_move(east, "copy", "fast", 0, &task));
    EXPECT(0, ogee_wait_for_move(east, task));
    EXPECT(0, ogee_task_progress(east, task, NULL, NULL));
    EXPECT(1, ogee_stat(east, "copy", is_in, "fast"));
    EXPECT(-ENOENT, ogee_clone(east, "copy", "c", 0, &(ogee_options){.pool = "nosuch"}, NULL));

    unsetenv("OGEE_MDS");
    unsetenv("OGEE_TLS_DIR");
    setenv("OGEE_DIR", argv[1], 1);
    EXPECT(0, ogee_connect(NULL, 0, &west));
    ogee_mirror_options none = {0}, prod = {.path = "prod", .rehearsal = "drill"};
    EXPECT(-EINVAL, ogee_change_mirrors(west, OGEE_MIRROR_PROMOTE, &none, NULL, NULL));
    EXPECT(0, ogee_change_mirrors(west, OGEE_MIRROR_REHEARSE, &prod, NULL, NULL));
    EXPECT(0, ogee_end_rehearsal(west, "drill", 0));
    EXPECT(1, ogee_change_mirrors(west, OGEE_MIRROR_PROMOTE, &prod, has_role, "standby"));
    EXPECT(1, ogee_list_mirrors(west, NULL, has_role, "primary"));

    EXPECT(0, ogee_invite_peer(east, "west", NULL, add_east, west));
    ogee_mirror_policy policy = {.peer = "west", .interval_seconds = 600};
    EXPECT(-EINVAL, ogee_set_mirror_policy(east, "c", &policy, 0));
    policy.labels = (const char *[]){"a=b", NULL};
    EXPECT(0, ogee_set_mirror_policy(east, "c", &policy, 0));
    EXPECT(-EEXIST, ogee_set_mirror_policy(east, "c", &policy, 0));
    EXPECT(0, ogee_set_mirror_policy(east, "c", &policy, OGEE_REPLACE));
    ogee_mirror_options labelled = {.policy = "c"};
    EXPECT(0, ogee_change_mirrors(east, OGEE_MIRROR_SYNC, &labelled, NULL, NULL));
    ogee_standby_changes changes = {.keep = &(ogee_keep){.last = 2}, .paused = &(bool){true}};
    EXPECT(0, ogee_set_standby(west, "east", &changes));
    EXPECT(1, ogee_list_mirrors(west, "copy", is_paused, NULL));
    EXPECT(0, ogee_remove_mirror_policy(east, "c"));
    EXPECT(-EBUSY, ogee_remove_peer(west, "east"));
    EXPECT(0, ogee_revoke_peer(west, "east"));
    ogee_disconnect(east);
    ogee_disconnect(west);
}
