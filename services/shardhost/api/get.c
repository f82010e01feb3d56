/* A get first waits as its consistency level requires (read.h), and then looks up the value.
 * Memtables, filters and cached blocks are searched on the event loop thread. Blocks that are only
 * on disk are read by a worker. */

#include "services/shardhost/api/get.h"

#include <stdio.h>

#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/api/backup_ops.h"
#include "services/shardhost/api/ownership.h"
#include "services/shardhost/api/read.h"
#include "services/shardhost/replica/table_read.h"

static bool parse_get(const struct request *get, struct nk_bytes *out_key,
                      enum nk_consistency *out_mode);
static void look_up_value(const struct request *get, struct nk_bytes key);
static void complete_get(const struct request *get, enum nk_err err, const struct kv_value *value,
                         struct nk_bytes bytes);

void get_serve(const struct request *get)
{
    struct nk_bytes key;
    enum nk_consistency mode;
    if (!parse_get(get, &key, &mode)) {
        read_reject(get, NK_INVALID, "malformed GetRequest");
    } else if (read_ensure_consistent(get, mode)) {
        look_up_value(get, key);
    }
}

/* Decodes the key and the read mode. The key is borrowed from host->decode. */
static bool parse_get(const struct request *get, struct nk_bytes *out_key,
                      enum nk_consistency *out_mode)
{
    *out_key = nk_bytes_of(NULL, 0);
    *out_mode = NK_CONSISTENCY_LEASE;
    if (get->op != NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET) {
        /* Only gets have a key. */
        return true;
    }
    struct nk_arena *arena = &get->replica->host->decode;
    nk_arena_reset(arena);
    const Norikv__V1__GetRequest *request = (const Norikv__V1__GetRequest *)nk_unpack(
        &norikv__v1__get_request__descriptor, get->bytes, arena);
    if (request == NULL) {
        return false;
    }
    *out_key = nk_bytes_of(request->key.data, request->key.len);
    return nk_consistency_parse(nk_bytes_of_string(request->consistency), out_mode);
}

/* ---- Value lookup ---- */

static void read_value_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err = kv_reader_get(&read->reader, nk_buf_bytes(&read->keys), &read->found, &read->value);
    if (read->response_bytes_max != 0 && read->value.size > read->response_bytes_max) {
        read->discarded_bytes = read->value.size;
        nk_buf_deinit(&read->value);
    }
}

static void read_value_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    const struct request *get = table_read_request(read);
    if (get != NULL) {
        /* replies_add needs only the size of a value that exceeds the caller's limit. */
        struct nk_bytes bytes = read->discarded_bytes > 0
                                    ? (struct nk_bytes){.size = read->discarded_bytes}
                                    : nk_buf_bytes(&read->value);
        complete_get(get, read->err, &read->found, bytes);
    }
    table_read_end(read);
}

static void look_up_value(const struct request *get, struct nk_bytes key)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE) {
        replies_add(host->replies, get->caller, NK_OK, NULL, NULL);
        return;
    }
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_POINT) {
        backup_ops_respond_read_point(get);
        return;
    }
    if (!ownership_require_key(get, key) || !read_ensure_open(get)) {
        return;
    }
    struct kv_value value;
    enum nk_err err = kv_get(replica->kv, key, LSM_MEMORY, &value, &host->value);
    if (err != NK_WOULD_BLOCK) {
        complete_get(get, err, &value, nk_buf_bytes(&host->value));
    } else if (table_read_begin(get, key, 1, read_value_run, read_value_done) != NK_OK) {
        read_reject(get, NK_BUSY, "OVERLOADED: too many pending disk reads");
    }
}

void get_response_init(struct get_response *response, const struct lsm_sequence *version,
                       struct nk_bytes value, uint64_t ttl_ms)
{
    response->message = (Norikv__V1__GetResponse)NORIKV__V1__GET_RESPONSE__INIT;
    if (version == NULL) {
        return;
    }
    response->version = (Norikv__V1__Version)NORIKV__V1__VERSION__INIT;
    response->version.term = version->term;
    response->version.index = version->index;
    response->message.version = &response->version;
    response->message.value.data = (uint8_t *)(uintptr_t)value.data;
    response->message.value.len = value.size;
    if (ttl_ms != 0) {
        (void)snprintf(response->ttl_text, sizeof response->ttl_text, "%llu",
                       (unsigned long long)ttl_ms);
        norikv__v1__get_response__meta_entry__init(&response->ttl_entry);
        response->ttl_entry.key = (char *)(uintptr_t)"ttl_ms";
        response->ttl_entry.value = response->ttl_text;
        response->meta = &response->ttl_entry;
        response->message.meta = &response->meta;
        response->message.n_meta = 1;
    }
}

static void respond_with_value(const struct request *get, const struct kv_value *value,
                               struct nk_bytes bytes, uint64_t ttl_ms)
{
    struct get_response response;
    get_response_init(&response, &value->version, bytes, ttl_ms);
    replies_add(get->replica->host->replies, get->caller, NK_OK, NULL, &response.message.base);
}

static void respond_not_found(const struct request *get)
{
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    replies_add(get->replica->host->replies, get->caller, NK_OK, NULL, &response.base);
}

/* Completes a get after the lookup. If the value has expired, the response may have to wait for a
 * CLOCK command. */
static void complete_get(const struct request *get, enum nk_err err, const struct kv_value *value,
                         struct nk_bytes bytes)
{
    struct replica *replica = get->replica;
    if (err == NK_NOT_FOUND) {
        respond_not_found(get);
        return;
    }
    if (err != NK_OK) {
        read_fail(get, err);
        return;
    }
    if (value->expire_at_ms == 0) {
        respond_with_value(get, value, bytes, 0);
        return;
    }

    /* Only a follower's clock depends on the mode. */
    struct nk_bytes key;
    enum nk_consistency mode = NK_CONSISTENCY_LEASE;
    if (!replica->is_leader) {
        (void)parse_get(get, &key, &mode);
    }
    struct read_clock clock = read_clock_now(replica, mode);
    if (value->expire_at_ms > clock.now_ms) {
        respond_with_value(get, value, bytes, value->expire_at_ms - clock.now_ms);
    } else if (clock.stale) {
        respond_not_found(get);
    } else {
        read_await_expiry(get);
    }
}
