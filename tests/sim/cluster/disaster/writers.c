/* Each data shard has one client, which writes one new key at a time. The usual workload cannot be
 * used, because a recovery may lose writes and therefore violates linearizability. */

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/disaster/disaster.h"

#define KEY_SIZE    16
#define VALUE_BYTES 400

struct acknowledged_write {
    char key[KEY_SIZE];
    raft_term term;
    raft_index index;
};

struct shard_writer {
    /* The pending request, or NULL, and the key of the latest put. */
    struct call *call;
    char key[KEY_SIZE];
    unsigned next_key;

    /* The last acknowledged write, even if it was lost later. */
    struct acknowledged_write latest;

    /* The writes that are not known to be lost. The first `unverified` have yet to be read. */
    struct acknowledged_write *writes;
    size_t count;
    size_t capacity;
    size_t unverified;
};

void shard_writers_open(struct disaster *disaster)
{
    disaster->writers = nk_alloc_zero(disaster->total_shards, sizeof *disaster->writers);
}

void shard_writers_close(struct disaster *disaster)
{
    for (uint32_t shard = 0; shard < disaster->total_shards; shard++) {
        call_close(&disaster->writers[shard].call);
        nk_free(disaster->writers[shard].writes);
    }
    nk_free(disaster->writers);
}

static void send_put(struct disaster *disaster, uint32_t shard, struct machine *via)
{
    static const uint8_t value[VALUE_BYTES];
    struct shard_writer *writer = &disaster->writers[shard];
    do {
        (void)snprintf(writer->key, sizeof writer->key, "k%u", writer->next_key++);
    } while (nk_shard_of_key(nk_bytes_of_string(writer->key), disaster->total_shards) != shard);
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(writer->key));
    request.value = nk_binary_of(nk_bytes_of(value, sizeof value));
    writer->call = call_submit(via, GATEWAY_OP_PUT, &request.base);
}

static void record_put(struct disaster *disaster, uint32_t shard)
{
    struct shard_writer *writer = &disaster->writers[shard];
    struct nk_bytes bytes = call_response(writer->call);
    Norikv__V1__PutResponse *response =
        norikv__v1__put_response__unpack(NULL, bytes.size, bytes.data);
    NK_ASSERT(response != NULL && response->version != NULL);
    struct acknowledged_write write = {.term = response->version->term,
                                       .index = response->version->index};
    norikv__v1__put_response__free_unpacked(response, NULL);
    memcpy(write.key, writer->key, sizeof write.key);
    const struct acknowledged_write *latest = &writer->latest;
    if (write.term != latest->term ? write.term < latest->term : write.index <= latest->index) {
        sim_fail(disaster->scenario.world, SIM_CHECK_VERSION,
                 "shard %u acknowledged version %" PRIu64 ".%" PRIu64 " after %" PRIu64 ".%" PRIu64,
                 shard, write.term, write.index, latest->term, latest->index);
    }
    writer->latest = write;
    writer->writes = nk_grow(writer->writes, writer->count, &writer->capacity, sizeof write);
    writer->writes[writer->count++] = write;
}

static void send_get(struct shard_writer *writer, struct machine *via)
{
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = nk_binary_of(nk_bytes_of_string(writer->writes[writer->unverified - 1].key));
    writer->call = call_submit(via, GATEWAY_OP_GET, &request.base);
}

static bool returned_write(const struct call *call, const struct acknowledged_write *write)
{
    if (call_result(call) == CALL_NOT_FOUND) {
        return false;
    }
    struct nk_bytes bytes = call_response(call);
    Norikv__V1__GetResponse *response =
        norikv__v1__get_response__unpack(NULL, bytes.size, bytes.data);
    NK_ASSERT(response != NULL);
    bool found = response->version != NULL && response->version->term == write->term &&
                 response->version->index == write->index && response->value.len == VALUE_BYTES;
    norikv__v1__get_response__free_unpacked(response, NULL);
    return found;
}

/* A write may be lost only if it precedes a restart and no survivor had applied it. */
static void check_get(struct disaster *disaster, uint32_t shard)
{
    struct shard_writer *writer = &disaster->writers[shard];
    struct acknowledged_write *write = &writer->writes[--writer->unverified];
    const struct shard_restart *restart = &disaster->shards[shard].restart;
    if (returned_write(writer->call, write)) {
        disaster_count(disaster, DISASTER_WRITE_KEPT);
    } else if (write->term < restart->term && write->index > restart->applied) {
        disaster_count(disaster, DISASTER_WRITE_LOST);
        *write = writer->writes[--writer->count];
    } else {
        sim_fail(disaster->scenario.world, SIM_CHECK_DURABILITY,
                 "shard %u lost version %" PRIu64 ".%" PRIu64 " of %s (restart term %" PRIu64
                 ", applied index %" PRIu64 ")",
                 shard, write->term, write->index, write->key, restart->term, restart->applied);
    }
}

void shard_writers_step(struct disaster *disaster)
{
    struct scenario *scenario = &disaster->scenario;
    bool verifying = disaster->phase == DISASTER_VERIFICATION;
    for (uint32_t shard = 0; shard < disaster->total_shards; shard++) {
        struct shard_writer *writer = &disaster->writers[shard];
        enum call_result result = writer->call != NULL ? call_result(writer->call) : CALL_FAILED;

        /* Slow requests are canceled, so that an isolated gateway does not stall the client. */
        if (result == CALL_PENDING && !nk_prng_chance(scenario->prng, 30000)) {
            continue;
        }
        if (result == CALL_SUCCEEDED && !verifying) {
            record_put(disaster, shard);
        } else if (result == CALL_SUCCEEDED || result == CALL_NOT_FOUND) {
            check_get(disaster, shard);
        }
        call_close(&writer->call);
        struct machine *via = machines_draw_running(scenario);
        if (writer->unverified > 0) {
            send_get(writer, via);
        } else if (!verifying && nk_prng_chance(scenario->prng, 80000)) {
            send_put(disaster, shard, via);
        }
    }
}

void shard_writers_verify(struct disaster *disaster)
{
    struct sim_world *world = disaster->scenario.world;
    disaster->phase = DISASTER_VERIFICATION;
    for (uint32_t shard = 0; shard < disaster->total_shards; shard++) {
        call_close(&disaster->writers[shard].call);
        disaster->writers[shard].unverified = disaster->writers[shard].count;
    }
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    for (uint32_t shard = 0; shard < disaster->total_shards; shard++) {
        while (disaster->writers[shard].unverified > 0 &&
               scenario_wait(&disaster->scenario, SCENARIO_STEP_US)) {
            if (world->now_us >= deadline_us) {
                sim_fail(world, SIM_CHECK_AVAILABILITY, "shard %u does not serve reads", shard);
            }
        }
    }
    disaster->phase = DISASTER_NORMAL;
}
