#include "update_builder.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static char *text_of(const char *text)
{
    /* protobuf-c string fields are not const. */
    return (char *)(uintptr_t)text;
}

struct update_builder *update_builder_new(uint64_t publisher, uint64_t sequence, uint64_t epoch,
                                          bool snapshot)
{
    struct update_builder *builder = nk_alloc_zero(1, sizeof *builder);
    Norikv__Internal__V1__StateUpdate *message = &builder->message;
    norikv__internal__v1__state_update__init(message);
    message->publisher = publisher;
    message->sequence = sequence;
    message->epoch = epoch;
    message->snapshot = snapshot;
    message->members = builder->member_list;
    message->removed = builder->removed_list;
    message->shards = builder->shard_list;
    return builder;
}

static void init_member(Norikv__Internal__V1__Member *member, const char *node_id, const char *role)
{
    norikv__internal__v1__member__init(member);
    member->node_id = text_of(node_id);
    member->role = text_of(role);
}

Norikv__Internal__V1__Member *update_builder_member(struct update_builder *builder,
                                                    const char *node_id, const char *role)
{
    size_t i = builder->message.n_members++;
    NK_ASSERT(i < BUILDER_MEMBERS_MAX);
    Norikv__Internal__V1__Member *member = &builder->members[i];
    init_member(member, node_id, role);
    member->incarnation = 1;
    member->state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    builder->member_list[i] = member;
    return member;
}

void update_builder_remove(struct update_builder *builder, const char *node_id, const char *role)
{
    size_t i = builder->message.n_removed++;
    NK_ASSERT(i < BUILDER_SHARDS_MAX);
    init_member(&builder->removed[i], node_id, role);
    builder->removed_list[i] = &builder->removed[i];
}

Norikv__Internal__V1__ShardState *update_builder_shard(struct update_builder *builder,
                                                       uint32_t shard, uint64_t term,
                                                       const char *node_id)
{
    size_t i = builder->message.n_shards++;
    NK_ASSERT(i < BUILDER_SHARDS_MAX);
    Norikv__Internal__V1__ShardState *state = &builder->shards[i];
    norikv__internal__v1__shard_state__init(state);
    state->shard = shard;
    state->term = term;
    state->leader_node = text_of(node_id);
    builder->replicas[i][0] = text_of(node_id);
    state->replica_nodes = builder->replicas[i];
    state->n_replica_nodes = 1;
    builder->shard_list[i] = state;
    return state;
}

enum nk_err update_builder_apply(struct update_builder *builder, struct nk_cluster *cluster)
{
    enum nk_err err = nk_cluster_update(cluster, &builder->message);
    nk_free(builder);
    return err;
}
