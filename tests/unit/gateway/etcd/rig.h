#pragma once

/* Runs the etcd API of a gateway with its dispatcher. The test acts as the only shardhost, and
 * decides when and how each request is answered. */

#include "common/bus/bus.h"
#include "proto/norikv/internal/v1/usage.pb-c.h"
#include "services/gateway/etcd/elections.h"
#include "tests/unit/fake_env/fake_env.h"
#include "tests/unit/gateway/connection.h"

#define ETCD_RIG_BYTES_MAX   (64 * NK_MIB)
#define ETCD_RIG_PROGRESS_MS 1000

/* A request that the shardhost has received. One of its messages is set. */
struct etcd_rig_request {
    uint64_t id;
    const keyspace_read *read;
    const keyspace_write *write;
    const Norikv__Internal__V1__UsageUpdate *usage;
};

struct etcd_rig {
    struct fake_env fake;
    struct nk_budget *budget;
    struct test_connection connection;
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    struct gateway_scheduler scheduler;
    struct keyspace_client client;
    struct etcd_calls calls;
    struct etcd_watches *watches;
    struct etcd_elections elections;
    uint64_t frame_number;

    /* If this is not 0, settling runs at most this many steps, and may leave work for later. */
    size_t steps_max;

    /* A test may open the bus and `calls.gossip_client`. The rig closes them after it has read the
     * metrics, which include their counters. */
    struct nk_bus *bus;

    /* The requests that have been neither answered nor canceled, oldest first. */
    struct etcd_rig_request requests[64];
    size_t request_count;

    /* Holds the decoded messages. */
    struct nk_arena arena;
};

struct etcd_rig_call {
    struct gateway_request request;
    struct nk_buf message;
    bool is_done;
    struct nk_buf response;
};

/* Closing checks that the whole budget has been released. */
void etcd_rig_open(struct etcd_rig *rig);
void etcd_rig_close(struct etcd_rig *rig);

/* Runs the gateway until no response of the shardhost is pending, and receives its requests. */
void etcd_rig_settle(struct etcd_rig *rig);

/* Advances the clock while the shardhost sends heartbeats. */
void etcd_rig_run(struct etcd_rig *rig, uint64_t duration_ms);

/* Announces that the shardhost leads the shard, or that it does not if `term` is 0. */
void etcd_rig_set_term(struct etcd_rig *rig, uint64_t term);

/* Answers and removes one request, and settles. `response` is NULL unless `err` is NK_OK. */
void etcd_rig_reply(struct etcd_rig *rig, size_t index, enum nk_err err,
                    const keyspace_response *response);

/* Starts a call and settles. The caller may have set `request.stream` and `request.charge`, and has
 * zeroed the other fields. */
void etcd_rig_start(struct etcd_rig *rig, struct etcd_rig_call *call, enum gateway_op op,
                    const ProtobufCMessage *message);

/* Cancels the call unless it is done, and zeroes it. An election call must be done. */
void etcd_rig_end(struct etcd_rig_call *call);

/* Returns a key in the form that it has in a page. */
static inline ProtobufCBinaryData etcd_rig_pack_key(struct etcd_rig *rig, const etcd_key_value *key)
{
    uint8_t *data = nk_arena_alloc(&rig->arena, protobuf_c_message_get_packed_size(&key->base));
    return (ProtobufCBinaryData){protobuf_c_message_pack(&key->base, data), data};
}

static inline ProtobufCBinaryData binary_of_string(const char *text)
{
    return nk_binary_of(nk_bytes_of_string(text));
}
