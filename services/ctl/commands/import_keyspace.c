#include "services/ctl/commands/import_keyspace.h"

#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/etcd/etcd.h"
#include "services/ctl/progress.h"
#include "services/ctl/view.h"

#define STEP(name)             NORIKV__V1__IMPORT_KEYSPACE_REQUEST__STEP__##name

#define TEXT_BYTES_MAX         1024

/* The part of a key that an error message shows. */
#define QUOTED_BYTES_MAX       ((size_t)80)

/* A request is sent once it has this size. It then has room for one more key of any size. */
#define BATCH_BYTES            ((size_t)(192 * NK_KIB))

/* See Keyspace.bytes in admin.proto. */
#define VERSION_OVERHEAD_BYTES 64

struct import {
    struct ctl_admin command;
    const struct ctl_import_options *options;
    struct etcd_snapshot snapshot;
    struct ctl_progress progress;

    /* The cause of a failure, which is empty if ctl_admin_call has printed it. */
    struct nk_text reason;

    /* The size of the keyspace after the import. */
    uint64_t bytes;

    /* The next request, the storage for its keys and leases, and the packed size of its keys. */
    Norikv__V1__ImportKeyspaceRequest request;
    Norikv__V1__ImportedKey *keys[NK_KEYSPACE_CHUNK_KEYS_MAX];
    Norikv__V1__ImportedLease *leases[NK_KEYSPACE_CHUNK_KEYS_MAX];
    struct nk_arena arena;
    size_t batch_bytes;

    /* The response to the latest step. */
    Norikv__V1__ImportKeyspaceResponse response;
};

static bool send_step(struct import *import, Norikv__V1__ImportKeyspaceRequest__Step step)
{
    Norikv__V1__ImportKeyspaceRequest *request = &import->request;
    request->step = step;
    const Norikv__V1__ImportKeyspaceResponse *response =
        ctl_admin_call(&import->command, "ImportKeyspace", &request->base,
                       &norikv__v1__import_keyspace_response__descriptor);
    if (response == NULL) {
        return false;
    }
    import->response = *response;
    nk_arena_reset(&import->command.arena);
    request->previous_keys += (uint32_t)request->n_keys;
    request->n_keys = 0;
    request->n_leases = 0;
    import->batch_bytes = 0;
    nk_arena_reset(&import->arena);
    return true;
}

/* ---- Checking the file ---- */

static void show_progress(void *ctx, const char *step, int percent)
{
    struct ctl_progress *progress = ctx;
    if (ctl_progress_is_due(progress)) {
        char line[TEXT_BYTES_MAX];
        (void)snprintf(line, sizeof line, "%s (%d%%)", step, percent);
        ctl_progress_draw(progress, percent >= 0 ? line : step);
    }
}

/* Returns why a key cannot be imported, or NULL. A key is never skipped, because the clients of the
 * keyspace could not tell that it is incomplete. */
static const char *find_problem(const struct import *import, const Mvccpb__KeyValue *kv)
{
    if (kv->key.len > NK_KEYSPACE_KEY_BYTES_MAX) {
        return "the key is longer than 4,096 bytes";
    }
    if (kv->key.len + kv->value.len > NK_ETCD_REQUEST_BYTES_MAX) {
        return "the key and its value are larger than 1.5 MiB";
    }
    if (kv->lease != 0 && etcd_snapshot_lease_ttl_s(&import->snapshot, kv->lease) == 0) {
        return "the lease of the key does not exist; delete the key in etcd, or put it again";
    }
    return NULL;
}

static bool check_key(void *ctx, const Mvccpb__KeyValue *kv)
{
    struct import *import = ctx;
    show_progress(&import->progress, "Checking the keys", -1);
    import->bytes += kv->key.len + kv->value.len + VERSION_OVERHEAD_BYTES;
    const char *problem = find_problem(import, kv);
    if (problem != NULL) {
        nk_text_add_escaped(&import->reason,
                            nk_bytes_of(kv->key.data, nk_min_size(kv->key.len, QUOTED_BYTES_MAX)));
        nk_text_printf(&import->reason, "%s: %s", kv->key.len > QUOTED_BYTES_MAX ? "..." : "",
                       problem);
    }
    return problem == NULL;
}

static bool check_file(struct import *import, int fd)
{
    const char *prefix = import->options->prefix;
    const struct etcd_snapshot_options options = {
        .records_per_pass = ETCD_SNAPSHOT_RECORDS_PER_PASS,
        .prefix = nk_bytes_of_string(prefix != NULL ? prefix : ""),
        .on_progress = show_progress,
        .ctx = &import->progress,
    };
    bool ok = etcd_snapshot_open(&import->snapshot, fd, &options, &import->reason) &&
              etcd_snapshot_visit(&import->snapshot, check_key, import, &import->reason);
    ctl_progress_clear(&import->progress);
    if (ok && prefix != NULL && import->snapshot.key_count == 0) {
        nk_text_add(&import->reason, "no key in the snapshot starts with \"");
        nk_text_add_escaped(&import->reason, options.prefix);
        nk_text_add(&import->reason, "\"");
        return false;
    }
    if (ok && import->snapshot.revision > NK_KEYSPACE_IMPORT_REVISION_MAX) {
        nk_text_add(&import->reason, "the revision of etcd has more than 15 digits");
        return false;
    }
    return ok;
}

/* Fails if the file may lack acknowledged writes, or if its corruption would go unnoticed. */
static bool check_completeness(struct import *import)
{
    const struct etcd_snapshot *snapshot = &import->snapshot;
    uint64_t min_revision = import->options->min_revision;
    if (!snapshot->has_checksum && !import->options->allow_db_file) {
        nk_text_add(&import->reason,
                    "the file has no checksum, and a db file can lack the member's latest writes; "
                    "use etcdctl snapshot save, or add --allow-db-file if etcd no longer starts");
    } else if (min_revision == 0 && snapshot->member_count > 1) {
        nk_text_printf(&import->reason,
                       "the file has revision %" PRId64 " of one of %zu members, which may lag; "
                       "add --min-revision with the header.revision that etcdctl get KEY -w json "
                       "reported before the snapshot was saved",
                       snapshot->revision, snapshot->member_count);
    } else if ((uint64_t)snapshot->revision < min_revision) {
        nk_text_printf(&import->reason,
                       "the file has revision %" PRId64
                       ", so it lacks the later writes up to revision %" PRIu64
                       "; save a new snapshot from a member that is up to date",
                       snapshot->revision, min_revision);
    } else {
        return true;
    }
    return false;
}

/* ---- Checking the cluster ---- */

/* Fails like the first step of the import if the keyspace has data. A dry run cannot use that step,
 * because it would cancel any other import or restore of the keyspace. */
static bool check_keyspace_is_new(struct import *import)
{
    Norikv__V1__ListKeyspacesRequest request = NORIKV__V1__LIST_KEYSPACES_REQUEST__INIT;
    const Norikv__V1__ListKeyspacesResponse *response =
        ctl_admin_call(&import->command, "ListKeyspaces", &request.base,
                       &norikv__v1__list_keyspaces_response__descriptor);
    if (response == NULL) {
        return false;
    }
    for (size_t i = 0; i < response->n_keyspaces; i++) {
        /* A shardhost of version 0.12.0 does not set `written`. */
        const Norikv__V1__Keyspace *keyspace = response->keyspaces[i];
        if (strcmp(keyspace->name, import->options->keyspace) == 0 &&
            (keyspace->written || keyspace->bytes > 0)) {
            (void)ctl_fail("import", "the keyspace already exists; use --replace to replace it");
            import->command.exit = CTL_BAD;
            return false;
        }
    }
    if (response->n_unavailable_shards > 0) {
        nk_text_add(&import->reason,
                    "cannot check whether the keyspace exists, because shards are unavailable");
    }
    return response->n_unavailable_shards == 0;
}

static const Norikv__V1__Placement *fetch_placement(struct import *import)
{
    Norikv__V1__GetPlacementRequest request = NORIKV__V1__GET_PLACEMENT_REQUEST__INIT;
    return ctl_admin_call(&import->command, "GetPlacement", &request.base,
                          &norikv__v1__placement__descriptor);
}

static bool check_quota(struct import *import, uint64_t quota_bytes)
{
    if (quota_bytes == 0 || import->bytes <= quota_bytes) {
        return true;
    }
    char cells[2][CTL_CELL_SIZE];
    nk_text_printf(&import->reason,
                   "the keys need %s, but the quota of the keyspace is %s; raise the quota",
                   ctl_bytes(import->bytes, cells[0]), ctl_bytes(quota_bytes, cells[1]));
    return false;
}

static bool has_replica(const Norikv__V1__ClusterView *cluster, uint32_t shard, const char *node_id)
{
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *info = cluster->shards[i];
        for (size_t j = 0; info->id == shard && j < info->n_replicas; j++) {
            if (strcmp(info->replicas[j]->node_id, node_id) == 0) {
                return true;
            }
        }
    }
    return false;
}

/* Checks that the keys fit below the high watermark on each running node of the shard, even if they
 * cannot be compressed. A replaced keyspace keeps its space until the import has finished. */
static bool check_space(struct import *import, uint32_t shard)
{
    const Norikv__V1__Placement *placement = fetch_placement(import);
    if (placement == NULL) {
        return false;
    }
    struct client client = ctl_bulk_client(&import->command.common, NULL);
    struct ctl_view view;
    bool ok = ctl_view_fetch(&client, NULL, &view, &import->reason);
    if (ok) {
        /* The reason can describe a node that was tried first. */
        nk_text_init(&import->reason, import->reason.data, import->reason.capacity);
    }
    for (size_t i = 0; i < placement->n_nodes && ok; i++) {
        const Norikv__V1__PlacementNode *node = placement->nodes[i];
        uint64_t free_bytes =
            node->capacity_bytes - nk_min_u64(node->replica_bytes, node->capacity_bytes);
        if (!node->down && import->bytes > free_bytes &&
            has_replica(&view.cluster, shard, node->node_id)) {
            char cells[2][CTL_CELL_SIZE];
            nk_text_printf(&import->reason,
                           "the keys need %s, but node %s has %s below its high watermark; free "
                           "disk space, or raise disk.high_watermark_percent",
                           ctl_bytes(import->bytes, cells[0]), node->node_id,
                           ctl_bytes(free_bytes, cells[1]));
            ok = false;
        }
    }
    ctl_view_deinit(&view);
    return ok;
}

static bool can_access_keyspace(const Norikv__V1__User *user, const char *keyspace)
{
    if (user->keyspace != NULL && strcmp(user->keyspace->name, keyspace) == 0) {
        return true;
    }

    /* Until a user has a keyspace, the permissions for native keys also apply to "default". */
    return user->admin || (strcmp(keyspace, "default") == 0 && user->n_read + user->n_write > 0);
}

/* Fails if the keys required a password, unless anonymous is known to have no access to them. */
static bool check_protection(struct import *import)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/ListUsers",
        .response = &norikv__v1__list_users_response__descriptor,
    };
    if (!import->snapshot.has_authentication) {
        return true;
    }
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, error, sizeof error);
    const struct client client = ctl_bulk_client(&import->command.common, &import->command.arena);
    const Norikv__V1__ListUsersRequest request = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    ProtobufCMessage *response = NULL;
    if (client_call(&client, &method, &request.base, &response, &text) != CLIENT_OK) {
        nk_text_printf(&import->reason,
                       "etcd required authentication for these keys, so the import needs a secured "
                       "cluster and an administrator who can list its users: %s",
                       error);
        return false;
    }

    /* The list starts with the anonymous user. */
    const Norikv__V1__ListUsersResponse *list = (const void *)response;
    if (list->n_users == 0 || can_access_keyspace(list->users[0], import->options->keyspace)) {
        nk_text_add(
            &import->reason,
            "etcd required authentication for these keys, but anonymous clients could "
            "access the keyspace; secure the cluster, and revoke the access of the user anonymous");
        return false;
    }
    return true;
}

static bool check_cluster(struct import *import)
{
    const struct ctl_import_options *options = import->options;
    return send_step(import, STEP(CHECK)) && check_protection(import) &&
           (!options->dry_run || options->replace || check_keyspace_is_new(import)) &&
           check_quota(import, import->response.quota_bytes) &&
           check_space(import, import->response.shard);
}

/* ---- Importing ---- */

static bool send_batch(struct import *import)
{
    if (ctl_is_interrupted()) {
        nk_text_add(&import->reason, "interrupted");
        return false;
    }
    return send_step(import, STEP(ADD));
}

static bool send_batch_if_full(struct import *import)
{
    return (import->request.n_keys + import->request.n_leases < NK_KEYSPACE_CHUNK_KEYS_MAX &&
            import->batch_bytes < BATCH_BYTES) ||
           send_batch(import);
}

static ProtobufCBinaryData copy_to_arena(struct nk_arena *arena, ProtobufCBinaryData binary)
{
    if (binary.len > 0) {
        binary.data = memcpy(nk_arena_alloc(arena, binary.len), binary.data, binary.len);
    }
    return binary;
}

static bool add_key(void *ctx, const Mvccpb__KeyValue *kv)
{
    struct import *import = ctx;
    Norikv__V1__ImportedKey *key = nk_arena_alloc(&import->arena, sizeof *key);
    norikv__v1__imported_key__init(key);
    key->key = copy_to_arena(&import->arena, kv->key);
    key->value = copy_to_arena(&import->arena, kv->value);
    key->create_revision = kv->create_revision;
    key->mod_revision = kv->mod_revision;
    key->version = kv->version;
    key->lease = kv->lease;
    key->lease_ttl_s = etcd_snapshot_lease_ttl_s(&import->snapshot, kv->lease);
    import->keys[import->request.n_keys++] = key;
    import->batch_bytes += protobuf_c_message_get_packed_size(&key->base);
    uint64_t count = import->request.previous_keys + import->request.n_keys;
    ctl_progress_update(&import->progress, count, (int)(100 * count / import->snapshot.key_count));
    return send_batch_if_full(import);
}

static bool add_leases(struct import *import)
{
    bool ok = true;
    for (size_t i = 0; i < import->snapshot.lease_count && ok; i++) {
        Norikv__V1__ImportedLease *lease = nk_arena_alloc(&import->arena, sizeof *lease);
        norikv__v1__imported_lease__init(lease);
        lease->id = import->snapshot.leases[i].id;
        lease->ttl_s = import->snapshot.leases[i].ttl_s;
        import->leases[import->request.n_leases++] = lease;
        ok = send_batch_if_full(import);
    }
    return ok;
}

static bool run_import(struct import *import)
{
    char warning[TEXT_BYTES_MAX];
    (void)snprintf(warning, sizeof warning, "All keys in keyspace %s will be replaced.",
                   import->options->keyspace);
    if (import->options->replace &&
        !ctl_admin_confirm(&import->command, import->options->yes, warning)) {
        return false;
    }
    if (!send_step(import, STEP(START))) {
        return false;
    }
    ctl_handle_interrupts();
    ctl_progress_init(&import->progress, "Imported", false);
    import->command.waiting = true;
    import->request.revision = import->snapshot.revision;

    /* The last batch is sent even if it is empty, because it may be the only one that carries the
     * revision. */
    client_keep_connection(true);
    bool ok = add_leases(import) &&
              etcd_snapshot_visit(&import->snapshot, add_key, import, &import->reason) &&
              send_batch(import);
    client_keep_connection(false);
    ctl_progress_clear(&import->progress);
    if (ok && send_step(import, STEP(FINISH))) {
        return true;
    }

    /* The cluster would otherwise keep the keys for an hour. A finished import is not undone. */
    import->request.n_keys = 0;
    import->request.n_leases = 0;
    (void)send_step(import, STEP(CANCEL));
    return false;
}

static void print_result(const struct import *import)
{
    bool dry_run = import->options->dry_run;
    const struct etcd_snapshot *snapshot = &import->snapshot;
    if (import->command.common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_number(&json, dry_run ? "valid" : "imported", snapshot->key_count);
        ctl_json_number(&json, "leases", snapshot->lease_count);
        ctl_json_number(&json, "bytes", import->bytes);
        ctl_json_number(&json, "source_revision", (uint64_t)snapshot->revision);
        if (!dry_run) {
            ctl_json_number(&json, "revision", (uint64_t)import->response.revision);
        }
        ctl_json_end(&json);
        return;
    }
    char size[CTL_CELL_SIZE];
    (void)printf(
        "%s %" PRIu32 " key%s (%s) and %zu lease%s from revision %" PRId64 " into keyspace %s\n",
        dry_run ? "would import" : "imported", snapshot->key_count,
        snapshot->key_count == 1 ? "" : "s", ctl_bytes(import->bytes, size), snapshot->lease_count,
        snapshot->lease_count == 1 ? "" : "s", snapshot->revision, import->options->keyspace);
}

enum ctl_exit ctl_import_keyspace(const struct ctl_common *common,
                                  const struct ctl_import_options *options, int fd)
{
    struct import import = {
        .command = {.name = "import",
                    .common = *common,
                    .default_timeout_ms = CTL_BULK_TIMEOUT_MS_DEFAULT},
        .options = options,
        .request = NORIKV__V1__IMPORT_KEYSPACE_REQUEST__INIT,
    };
    import.request.name = (char *)options->keyspace;
    import.request.import_id = env_posix_random_seed() | 1;
    import.request.replace = options->replace;
    import.request.keys = import.keys;
    import.request.leases = import.leases;
    char reason[TEXT_BYTES_MAX];
    nk_text_init(&import.reason, reason, sizeof reason);
    nk_arena_init(&import.command.arena, NK_KIB, 0);
    nk_arena_init(&import.arena, BATCH_BYTES, 0);
    ctl_progress_init(&import.progress, NULL, false);
    if (check_file(&import, fd) && check_completeness(&import) && check_cluster(&import) &&
        (options->dry_run || run_import(&import))) {
        print_result(&import);
        if (!options->dry_run) {
            ctl_admin_await_gateways(0);
        }
    } else if (import.reason.size > 0) {
        nk_text_add(&import.reason, "; nothing was imported");
        import.command.exit = ctl_fail("import", reason);
    }
    etcd_snapshot_deinit(&import.snapshot);
    nk_arena_deinit(&import.arena);
    return ctl_admin_end(&import.command);
}
