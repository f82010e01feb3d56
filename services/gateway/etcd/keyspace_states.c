#include "services/gateway/etcd/keyspace_states.h"

#include <stdlib.h>

#include "common/base/keyspace_instance.h"
#include "common/base/map.h"
#include "common/registry/users.h"
#include "common/service/schema.h"

#define STATE(name) NORIKV__V1__KEYSPACE__STATE__##name

struct expected_names {
    struct nk_arena *arena;
    struct nk_buf *names;
};

static void append_name(struct expected_names *expected, const char *name)
{
    size_t size = strlen(name);
    ProtobufCBinaryData copy = {size, memcpy(nk_arena_alloc(expected->arena, size), name, size)};
    nk_buf_append(expected->names, nk_bytes_of(&copy, sizeof copy));
}

static void collect_record(void *ctx, const char *name, const struct gateway_keyspace *record)
{
    if (record->id == 0 && strcmp(name, NK_DEFAULT_KEYSPACE) != 0) {
        append_name(ctx, name);
    }
}

void keyspace_states_collect_expected(const struct etcd_calls *calls, struct nk_arena *arena,
                                      struct nk_buf *out_names)
{
    if (nk_schema_has(nk_cluster_version(nk_gossip_client_cluster(calls->gossip_client)),
                      NK_SCHEMA_KEYSPACE_RECORDS)) {
        struct expected_names expected = {arena, out_names};
        append_name(&expected, NK_DEFAULT_KEYSPACE);
        gateway_user_table_visit_keyspaces(gateway_authorizer_table(calls->authorizer),
                                           collect_record, &expected);
    }
}

struct merge {
    const struct gateway_router *router;
    const struct keyspace_shards *shards;
    struct nk_arena *arena;
    struct nk_buf *keyspaces;
    struct nk_map listed;
};

static void merge_record(void *ctx, const char *name, const struct gateway_keyspace *record)
{
    struct merge *merge = ctx;
    Norikv__V1__Keyspace *keyspace = nk_map_get(&merge->listed, nk_bytes_of_string(name));
    if (keyspace != NULL) {
        if (keyspace->state != STATE(NO_DATA)) {
            keyspace->state = keyspace->id == record->id ? STATE(READY) : STATE(OTHER_DATA);
        }
        keyspace->quota_bytes = record->quota_bytes;
        return;
    }
    uint32_t shard = gateway_router_shard_of_key(merge->router, nk_bytes_of_string(name));
    const struct keyspace_shards *shards = merge->shards;
    if (shard < shards->first || shard >= shards->end ||
        (shards->unavailable_count > 0 &&
         bsearch(&shard, shards->unavailable, shards->unavailable_count, sizeof shard,
                 nk_compare_u32) != NULL)) {
        return;
    }
    keyspace = nk_arena_alloc(merge->arena, sizeof *keyspace);
    norikv__v1__keyspace__init(keyspace);
    keyspace->name = memcpy(nk_arena_alloc(merge->arena, strlen(name) + 1), name, strlen(name) + 1);
    keyspace->shard = shard;
    keyspace->quota_bytes = record->quota_bytes;

    /* A shard learns of a keyspace with the instance 0 only at its first write. It lists such a
     * keyspace if it has deleted or lost it. */
    keyspace->state = record->id == 0 ? STATE(READY) : STATE(NO_DATA);
    nk_buf_append(merge->keyspaces, nk_bytes_of(&keyspace, sizeof(void *)));
    (void)nk_map_put(&merge->listed, nk_bytes_of_string(name), keyspace);
}

void keyspace_states_merge(const struct etcd_calls *calls, const struct keyspace_shards *shards,
                           struct nk_arena *arena, struct nk_buf *keyspaces)
{
    struct gateway_user_table *table = gateway_authorizer_table(calls->authorizer);
    struct merge merge = {.router = gateway_dispatcher_router(calls->client->dispatcher),
                          .shards = shards,
                          .arena = arena,
                          .keyspaces = keyspaces};
    nk_map_init(&merge.listed);
    bool is_loaded = gateway_authorizer_is_current(calls->authorizer);
    for (size_t i = 0; i < keyspaces->size / sizeof(void *); i++) {
        Norikv__V1__Keyspace *keyspace = ((Norikv__V1__Keyspace **)keyspaces->data)[i];
        bool needs_record = is_loaded && strcmp(keyspace->name, NK_DEFAULT_KEYSPACE) != 0 &&
                            (keyspace->id != 0 || gateway_user_table_has_records(table));
        keyspace->state = needs_record ? STATE(NO_RECORD) : STATE(READY);
        if (keyspace->id == NK_KEYSPACE_DELETED) {
            keyspace->id = 0;
            keyspace->state = STATE(NO_DATA);
        }
        (void)nk_map_put(&merge.listed, nk_bytes_of_string(keyspace->name), keyspace);
    }
    gateway_user_table_visit_keyspaces(table, merge_record, &merge);
    nk_map_deinit(&merge.listed);
}
