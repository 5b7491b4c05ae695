// Exports over NVMe/TCP. testing/process/tests/process/sdk.rs runs it with two gateways.
#include "expect.h"

#define CHANGE(flags, ...) ogee_nvme_change(client, "c", NEW(ogee_nvme_changes, __VA_ARGS__), flags)

static int has_hosts(const ogee_nvme_info *info, void *hosts) {
    assert(!strcmp(info->name, "c") && strlen(info->uuid) == 36 && info->path_count == 2);
    assert(!strcmp(info->paths[1]->address, "127.0.0.1"));
    assert(info->shared && info->paths[0]->port != info->paths[1]->port);
    return !strcmp(info->hosts, hosts);
}

static int has_secret(const ogee_nvme_connection *connection, void *unused) {
    (void)unused;
    return *connection->secret && strstr(connection->command, connection->secret);
}

static int exports_at(const ogee_nvme_gateway *gateway, void *name) {
    assert(!strcmp(gateway->address, "127.0.0.1") && gateway->port);
    return strcmp(gateway->name, name) ? 0 : gateway->exports;
}

int main(void) {
    ogee_client *client;
    assert(ogee_connect(NULL, &client) == 0);
    assert(ogee_create(client, "c", 8192, NULL, NULL) == 0);
    assert(ogee_nvme_export(client, "c", "web1", NULL, 0, NULL) == -EINVAL);
    assert(ogee_nvme_export(client, "c", "nqn.a,nqn.b", NULL, OGEE_SHARED, NULL) == 0);
    assert(ogee_nvme_export(client, "c", NULL, NULL, 0, NULL) == -EEXIST);
    assert(ogee_wait_for_nvme_export(client, "c", 120000) == 0);
    assert(CHANGE(OGEE_CHAP, .allow = "nqn.c", .disallow = "nqn.a") == 0);
    assert(ogee_list_nvme_exports(client, 0, 0, has_hosts, "nqn.b,nqn.c") == 1);
    assert(ogee_stat_nvme_export(client, "c", has_hosts, "nqn.b,nqn.c") == 1);
    assert(ogee_get_nvme_connection(client, "c", "nqn.a", has_secret, NULL) == -ENOENT);
    assert(ogee_get_nvme_connection(client, "c", "nqn.b", has_secret, NULL) == 0);
    assert(ogee_get_nvme_connection(client, "c", "nqn.c", has_secret, NULL) == 1);
    assert(CHANGE(0, .shared = &(bool){false}) == -EINVAL);
    assert(CHANGE(0, .disallow = "nqn.b") == 0);
    assert(CHANGE(0, .shared = &(bool){false}) == 0);
    assert(CHANGE(0, .allow = "nqn.b") == -EINVAL);
    assert(ogee_list_nvme_gateways(client, exports_at, "nvme-2") == 1);
    assert(CHANGE(0, .gateways = "nvme-3") == -ENOENT);
    assert(ogee_forget_nvme_gateway(client, "nvme-3") == -ENOENT);
    assert(ogee_delete(client, "c", 0) == -EBUSY);
    assert(ogee_nvme_unexport(client, "c", 0) == 0);
    assert(ogee_stat_nvme_export(client, "c", has_hosts, "") == -ENOENT);
    ogee_disconnect(client);
}
