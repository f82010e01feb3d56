#include "services/gateway/etcd/keyspace_states.h"

#include <stdlib.h>

#include "common/base/map.h"
#include "common/registry/users.h"

#define STATE(name) NORIKV__V1__KEYSPACE__STATE__##name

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
        keyspace->state = keyspace->id == record->id ? STATE(READY) : STATE(OTHER_DATA);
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

    /* A shard learns of a keyspace with the instance 0 only at its first write. */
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
        (void)nk_map_put(&merge.listed, nk_bytes_of_string(keyspace->name), keyspace);
    }
    gateway_user_table_visit_keyspaces(table, merge_record, &merge);
    nk_map_deinit(&merge.listed);
}
