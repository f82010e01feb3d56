#include "services/gateway/etcd/usage_meter.h"

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/service/copy_string.h"
#include "common/service/mutex.h"
#include "common/service/schema.h"
#include "services/gateway/etcd/errors.h"
#include "services/gateway/etcd/usage_counters.h"

/* An update takes no further keyspaces beyond this size. They wait for the next update. */
#define UPDATE_BYTES_MAX  ((size_t)NK_MIB)

/* The time in gRPC, TLS and the links between processes is shared by all tenants and cannot be
 * measured for each, but it is most of the cost of a small request. These rates stand for it. They
 * are the CPU time beyond the measured time that a saturated node with TLS needs for each get, for
 * each response of a watch, and for large responses. tests/bench/usage measures them. */
#define REQUEST_US        ((uint64_t)100)
#define WATCH_RESPONSE_US ((uint64_t)8)
#define READ_BYTES_PER_US ((uint64_t)500)

struct tally_key {
    uint64_t instance;
    char keyspace[NK_KEYSPACE_NAME_BYTES_MAX + 1];
};

/* The unreported usage of a keyspace. It exists only while there is something to report. */
struct tally {
    struct tally_key key;
    struct usage_counters counters;

    /* Set if the tally has changed since it was last sent. */
    bool has_changed;
    int64_t watch_count;

    /* The rejections that have not been logged, and the last of them. */
    uint64_t rejected_count;
    enum usage_kind rejected_kind;
    unsigned rejected_status;
    char rejected_reason[GATEWAY_TEXT_BYTES_MAX];
    uint64_t next_log_us;
};

/* The update for one node of the router. */
struct update {
    struct gateway_internal_request internal;
    struct nk_buf message;
    bool is_running;
};

struct usage_meter {
    struct usage_meter_options options;

    /* Maps the results of bytes_of_key to tallies. The lock protects the map and the tallies. */
    struct nk_mutex lock;
    struct nk_map tallies;

    /* The remaining fields belong to the event loop thread. The keys of `updates` are the numbers
     * of nodes. */
    struct nk_map updates;
    uint64_t due_us;
};

/* ---- Counting ---- */

static struct nk_bytes bytes_of_key(const struct tally_key *key)
{
    return nk_bytes_of(key, offsetof(struct tally_key, keyspace) + strlen(key->keyspace));
}

/* Returns the tally of a keyspace, and marks it as changed. The caller must hold the lock. */
static struct tally *touch_tally(struct usage_meter *meter, const struct tally_key *key)
{
    struct tally *tally = nk_map_get(&meter->tallies, bytes_of_key(key));
    if (tally == NULL) {
        tally = nk_alloc_zero(1, sizeof *tally);
        tally->key = *key;
        (void)nk_map_put(&meter->tallies, bytes_of_key(key), tally);
    }
    tally->has_changed = true;
    return tally;
}

static void add_work(struct tally *tally, struct usage_work work)
{
    uint64_t *values = tally->counters.values;
    values[USAGE_COUNTER(TIME_US)] += work.time_us + work.watch_response_count * WATCH_RESPONSE_US +
                                      work.read_bytes / READ_BYTES_PER_US;
    values[USAGE_COUNTER(READ_BYTES)] += work.read_bytes;
    values[USAGE_COUNTER(WRITTEN_BYTES)] += work.written_bytes;
    tally->watch_count += work.watches;
}

/* A full keyspace has the same error as a response that is too large, but the message of a full
 * disk. */
static unsigned status_of(struct etcd_error error, const struct gateway_caller *caller)
{
    bool is_over_quota =
        error.err == NK_RESPONSE_FULL &&
        strcmp(error.text, etcd_error_for_client(ETCD_ERROR(NK_NO_SPACE, ""), caller).text) == 0;
    return is_over_quota ? USAGE_OVER_QUOTA : (unsigned)gateway_outcome_of(error.err);
}

static bool is_rejection(unsigned status)
{
    return status == USAGE_OVER_QUOTA || status == GATEWAY_OUTCOME_OVERLOADED ||
           status == GATEWAY_OUTCOME_DISK_FULL || status == GATEWAY_OUTCOME_DENIED;
}

/* `duration_us` is UINT64_MAX if the request has no meaningful latency. */
static void count_result(struct usage_meter *meter, const struct gateway_caller *caller,
                         enum gateway_op op, struct etcd_error error, size_t response_bytes,
                         uint64_t duration_us)
{
    /* A login is not counted, because its credentials are in its message. */
    struct tally_key key = {};
    if (op == GATEWAY_OP_NONE || op == GATEWAY_OP_ETCD_AUTHENTICATE ||
        !gateway_permission_is_for_keyspace(gateway_operation_of(op)->permission) ||
        !gateway_authorizer_caller_keyspace(meter->options.authorizer, caller, key.keyspace)) {
        return;
    }
    struct gateway_keyspace record;
    if (gateway_authorizer_find_keyspace(meter->options.authorizer, key.keyspace, &record)) {
        key.instance = record.id;
    }
    enum usage_kind kind = usage_kind_of(op);
    unsigned status = status_of(error, caller);
    nk_mutex_lock(&meter->lock);
    struct tally *tally = touch_tally(meter, &key);
    usage_counters_add_request(&tally->counters, kind, status);
    add_work(tally, (struct usage_work){.time_us = REQUEST_US, .read_bytes = response_bytes});
    if (duration_us != UINT64_MAX) {
        usage_counters_add_latency(&tally->counters, duration_us);
    }
    if (is_rejection(status)) {
        tally->rejected_count++;
        tally->rejected_kind = kind;
        tally->rejected_status = status;

        /* The message of a denial contains a key, which must not be logged. */
        nk_copy_string(tally->rejected_reason, sizeof tally->rejected_reason,
                       status == GATEWAY_OUTCOME_DENIED ? "permission denied" : error.text);
    }
    nk_mutex_unlock(&meter->lock);
}

void usage_meter_count_request(struct usage_meter *meter, const struct gateway_request *request,
                               uint64_t duration_us)
{
    if (!request->is_half_close) {
        count_result(meter, &request->caller, request->op, ETCD_ERROR(request->err, request->text),
                     request->err == NK_OK ? request->response.size : 0,
                     gateway_op_is_lasting(request->op) ? UINT64_MAX : duration_us);
    }
}

void usage_meter_count_rejection(struct usage_meter *meter, const struct gateway_caller *caller,
                                 enum gateway_op op, enum nk_err err)
{
    count_result(meter, caller, op, ETCD_ERROR(err, GATEWAY_REJECTED_TEXT), 0, UINT64_MAX);
}

void usage_meter_add(struct usage_meter *meter, const char *keyspace, uint64_t instance,
                     struct usage_work work)
{
    struct tally_key key = {.instance = instance};
    nk_copy_string(key.keyspace, sizeof key.keyspace, keyspace);
    nk_mutex_lock(&meter->lock);
    add_work(touch_tally(meter, &key), work);
    nk_mutex_unlock(&meter->lock);
}

/* ---- Updates ---- */

/* NK_BUSY guarantees that the update has had no effect, so the next update includes it. After any
 * other error, the counts are dropped, because they must not be added twice. */
static void handle_update_done(struct gateway_request *request)
{
    struct update *update = NK_CONTAINER_OF(request, struct update, internal.request);
    update->is_running = false;
    if (request->err != NK_BUSY) {
        nk_buf_deinit(&update->message);
    }
}

/* Returns the update that can take the counts of a keyspace, or NULL if they have to wait. */
static struct update *find_update(struct usage_meter *meter, const char *keyspace)
{
    const struct gateway_router *router = gateway_dispatcher_router(meter->options.dispatcher);
    uint64_t node = gateway_router_pick(
        router, gateway_router_shard_of_key(router, nk_bytes_of_string(keyspace)),
        GATEWAY_NODE_NONE, 0);
    if (node == GATEWAY_NODE_NONE) {
        return NULL;
    }
    struct update *update = nk_map_get(&meter->updates, nk_map_key_u64(&node));
    if (update == NULL) {
        update = nk_alloc_zero(1, sizeof *update);
        update->internal.destination = GATEWAY_TO_NODE;
        update->internal.node = (uint32_t)node;
        (void)nk_map_put(&meter->updates, nk_map_key_u64(&node), update);
    }
    return !update->is_running && update->message.size < UPDATE_BYTES_MAX ? update : NULL;
}

static void clear_counts(struct tally *tally)
{
    tally->counters = (struct usage_counters){0};
    tally->has_changed = false;
}

/* Moves the counts of a tally to an update, if possible. Each keyspace is packed as a message of
 * its own, because protobuf merges concatenated messages. */
static void move_counts(struct usage_meter *meter, struct tally *tally)
{
    struct update *update = find_update(meter, tally->key.keyspace);
    if (update == NULL) {
        return;
    }
    Norikv__Internal__V1__UsageEntry entry = NORIKV__INTERNAL__V1__USAGE_ENTRY__INIT;
    entry.keyspace = tally->key.keyspace;
    entry.instance = tally->key.instance;
    entry.watches = (uint64_t)tally->watch_count;
    entry.counters = tally->counters.values;
    entry.n_counters = USAGE_COUNTER(END);
    while (entry.n_counters > 0 && entry.counters[entry.n_counters - 1] == 0) {
        entry.n_counters--;
    }
    Norikv__Internal__V1__UsageUpdate message = NORIKV__INTERNAL__V1__USAGE_UPDATE__INIT;
    message.gateway = update->message.size == 0 ? meter->options.gateway_id : 0;
    message.entries = (Norikv__Internal__V1__UsageEntry *[]){&entry};
    message.n_entries = 1;
    nk_pack(&message.base, &update->message);
    clear_counts(tally);
}

static void submit_updates(struct usage_meter *meter, uint64_t now_us)
{
    const struct nk_map_entry *item;
    for (size_t position = 0; (item = nk_map_next(&meter->updates, &position)) != NULL;) {
        struct update *update = item->value;
        if (!update->is_running && update->message.size > 0) {
            update->is_running = true;
            update->internal.request = (struct gateway_request){
                .op = GATEWAY_OP_USAGE_UPDATE,
                .message = nk_buf_bytes(&update->message),
                .deadline_us = UINT64_MAX,
                .done = handle_update_done,
            };
            gateway_dispatcher_submit(meter->options.dispatcher, &update->internal, now_us);
        }
    }
}

/* Logs the rejections of a tally if that is due, and returns whether it has done so. */
static bool log_rejections(const struct usage_meter *meter, struct tally *tally, uint64_t now_us)
{
    if (tally->rejected_count == 0 || now_us < tally->next_log_us) {
        return false;
    }
    nk_log_info(meter->options.log, "gateway", "rejected requests",
                NK_LOG_TEXT("keyspace", tally->key.keyspace),
                NK_LOG_NUMBER("count", tally->rejected_count),
                NK_LOG_TEXT("kind", usage_kind_name(tally->rejected_kind)),
                NK_LOG_TEXT("status", usage_status_name(tally->rejected_status)),
                NK_LOG_TEXT("reason", tally->rejected_reason));
    tally->rejected_count = 0;
    tally->next_log_us = now_us + USAGE_LOG_INTERVAL_US;
    return true;
}

/* Processes every tally, and frees those that have nothing left to report. The caller must hold the
 * lock. */
static void flush_tallies(struct usage_meter *meter, uint32_t cluster_version, uint64_t now_us)
{
    size_t line_count = 0;
    const struct nk_map_entry *item;
    for (size_t position = 0; (item = nk_map_next(&meter->tallies, &position)) != NULL;) {
        struct tally *tally = item->value;
        line_count += line_count < USAGE_LOG_LINES_MAX && log_rejections(meter, tally, now_us);
        if (cluster_version != 0 && !nk_schema_has(cluster_version, NK_SCHEMA_KEYSPACE_USAGE)) {
            clear_counts(tally);
        } else if (cluster_version != 0 && (tally->has_changed || tally->watch_count > 0)) {
            move_counts(meter, tally);
        }
        if (!tally->has_changed && tally->watch_count == 0 && tally->rejected_count == 0 &&
            now_us >= tally->next_log_us) {
            nk_free(nk_map_remove(&meter->tallies, bytes_of_key(&tally->key)));
        }
    }
}

uint64_t usage_meter_tick(struct usage_meter *meter, uint32_t cluster_version, uint64_t now_us)
{
    if (now_us >= meter->due_us) {
        meter->due_us = now_us + USAGE_UPDATE_INTERVAL_US;
        nk_mutex_lock(&meter->lock);
        flush_tallies(meter, cluster_version, now_us);
        nk_mutex_unlock(&meter->lock);
        submit_updates(meter, now_us);
    }

    /* A gateway that has never served a keyspace needs no timer, because it ticks often enough. */
    return meter->updates.count > 0 ? meter->due_us : UINT64_MAX;
}

void usage_meter_open(const struct usage_meter_options *options, struct usage_meter **out_meter)
{
    struct usage_meter *meter = nk_alloc_zero(1, sizeof *meter);
    meter->options = *options;
    nk_mutex_init(&meter->lock);
    nk_map_init(&meter->tallies);
    nk_map_init(&meter->updates);
    *out_meter = meter;
}

void usage_meter_close(struct usage_meter **meter)
{
    const struct nk_map_entry *item;
    for (size_t position = 0; (item = nk_map_next(&(*meter)->tallies, &position)) != NULL;) {
        nk_free(item->value);
    }
    for (size_t position = 0; (item = nk_map_next(&(*meter)->updates, &position)) != NULL;) {
        struct update *update = item->value;
        nk_buf_deinit(&update->message);
        nk_free(update);
    }
    nk_map_deinit(&(*meter)->tallies);
    nk_map_deinit(&(*meter)->updates);
    nk_mutex_deinit(&(*meter)->lock);
    nk_free(*meter);
    *meter = NULL;
}
