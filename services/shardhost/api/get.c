/* A get first establishes a read index and then looks up the value.
 *
 * The read index follows section 6.4 of the Raft thesis. A "linearizable" read always has its read
 * index confirmed by a quorum. A "lease" read uses the commit index while the leader's lease is
 * valid, and falls back to a linearizable read otherwise. Any replica serves "stale_ok" from its
 * applied state. A follower serves "bounded_staleness" if its state is known to be no older than
 * limits.max_staleness_ms, and a leader treats that mode as "lease".
 *
 * Memtables, filters and cached blocks are searched on the event loop thread. Blocks that are only
 * on disk are read by a worker.
 *
 * Expiry is based on log time (kv.h), and the state machine's time is the timestamp of the last
 * applied command. If a value has expired since then, the get waits for a CLOCK command to advance
 * the state machine's time and repeats the lookup. This ensures that no later read sees the value,
 * even on another leader. A replica that has lost leadership cannot propose the command and
 * redirects the get. A follower's clock is used only for reads that are allowed to be stale. */

#include "services/shardhost/api/get.h"

#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/api/backup_ops.h"
#include "services/shardhost/replica/table_read.h"

enum read_mode {
    READ_LEASE,
    READ_LINEARIZABLE,
    READ_BOUNDED_STALENESS,
    READ_STALE,
};

static bool is_fresh(const struct replica *replica);
static bool may_be_stale(const struct request *get);
static bool parse_get(const struct request *get, struct nk_bytes *out_key,
                      enum read_mode *out_mode);
static void look_up_value(const struct request *get, struct nk_bytes key);
static void complete_get(const struct request *get, enum nk_err err, const struct kv_value *value,
                         struct nk_bytes bytes);

static void reject_get(const struct request *get, enum nk_err err, const char *message)
{
    replies_add(get->replica->host->replies, get->caller, err, message, NULL);
}

void get_serve(const struct request *get)
{
    struct replica *replica = get->replica;
    struct nk_bytes key;
    enum read_mode mode;
    if (!parse_get(get, &key, &mode)) {
        reject_get(get, NK_INVALID, "malformed GetRequest");
        return;
    }
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);

    /* A new replica has no data yet, so it cannot serve even stale reads. */
    bool is_new = status.applied == 0 && status.persisted == 0;
    if (get->read_index_applied || (mode == READ_STALE && !is_new) ||
        (mode == READ_BOUNDED_STALENESS && !replica->is_leader && is_fresh(replica))) {
        look_up_value(get, key);
        return;
    }
    if (mode == READ_LINEARIZABLE || !status.lease_valid) {
        enum nk_err err = replica_await_read_index(get);
        if (err == NK_BUSY) {
            reject_get(get, err,
                       "OVERLOADED: too many pending reads of the shard; "
                       "see raft.max_pending_read_index");
        } else if (err != NK_OK) {
            replies_not_leader(replica->host->replies, get->caller, replica_leader_node(replica));
        }
    } else if (status.applied < status.commit) {
        replica_await_applied(get, status.commit);
    } else {
        look_up_value(get, key);
    }
}

/* Returns the log time against which expiry is checked. A follower uses the time of its applied
 * state rather than the current time, because an entry that it has not applied yet may have
 * extended the key's TTL. Such an entry has a later timestamp than the last applied entry, so a key
 * whose TTL was extended before it expired never appears to be missing. */
static uint64_t expiry_check_time_ms(const struct replica *replica, bool stale)
{
    uint64_t now_ms = host_now_us(replica->host) / NK_US_PER_MS;
    uint64_t log_ms = replica_time_ms(replica);
    if (!stale) {
        return log_ms;
    }
    struct raft_status status;
    raft_get_status(replica->raft, now_ms, &status);
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    log_ms -= fresh_ms != 0 ? nk_min_u64(now_ms - fresh_ms, log_ms) : 0;
    return status.last > status.applied ? nk_min_u64(log_ms, kv_time(replica->kv).log_ms) : log_ms;
}

/* Returns whether this follower's applied state is recent enough for "bounded_staleness". */
static bool is_fresh(const struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    return fresh_ms != 0 &&
           host_now_us(host) / NK_US_PER_MS - fresh_ms <= host->config->limits.max_staleness_ms;
}

/* Returns whether this replica is a follower that may serve the get from its applied state. */
static bool may_be_stale(const struct request *get)
{
    const struct replica *replica = get->replica;
    struct nk_bytes key;
    enum read_mode mode;
    return !replica->is_leader && parse_get(get, &key, &mode) &&
           (mode == READ_STALE || (mode == READ_BOUNDED_STALENESS && is_fresh(replica)));
}

/* Decodes the key and the read mode. The key is borrowed from host->decode. */
static bool parse_get(const struct request *get, struct nk_bytes *out_key, enum read_mode *out_mode)
{
    static const struct {
        const char *name;
        enum read_mode mode;
    } modes[] = {
        {"", READ_LEASE},
        {"lease", READ_LEASE},
        {"linearizable", READ_LINEARIZABLE},
        {"strong", READ_LINEARIZABLE},
        {"bounded_staleness", READ_BOUNDED_STALENESS},
        {"stale_ok", READ_STALE},
        {"eventual", READ_STALE},
    };
    *out_key = nk_bytes_of(NULL, 0);
    *out_mode = READ_LEASE;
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
    for (size_t i = 0; i < NK_COUNT_OF(modes); i++) {
        if (strcmp(request->consistency, modes[i].name) == 0) {
            *out_mode = modes[i].mode;
            return true;
        }
    }
    return false;
}

/* ---- Value lookup ---- */

static void read_value_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err = kv_reader_get(&read->reader, nk_buf_bytes(&read->keys), &read->found, &read->value);
}

static void read_value_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    const struct request *get = table_read_request(read);
    if (get != NULL) {
        complete_get(get, read->err, &read->found, nk_buf_bytes(&read->value));
        backup_ops_record_latency(get);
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
    const char *restore_error = replica_restore_error(replica);
    if (restore_error != NULL && !NK_BUG_INJECTED(read_served_during_restore)) {
        reject_get(get, NK_RESTORING, restore_error);
        return;
    }
    struct kv_value value;
    enum nk_err err = kv_get(replica->kv, key, LSM_MEMORY, &value, &host->value);
    if (err != NK_WOULD_BLOCK) {
        complete_get(get, err, &value, nk_buf_bytes(&host->value));
    } else if (table_read_begin(get, key, read_value_run, read_value_done) != NK_OK) {
        reject_get(get, NK_BUSY, "OVERLOADED: too many pending disk reads");
    }
}

/* `ttl_ms` is the remaining lifetime of the value, or 0 if the value does not expire. */
static void respond_with_value(const struct request *get, const struct kv_value *value,
                               struct nk_bytes bytes, uint64_t ttl_ms)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = value->version.term;
    version.index = value->version.index;
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.version = &version;
    response.value.data = (uint8_t *)(uintptr_t)bytes.data;
    response.value.len = bytes.size;
    char ttl_text[24];
    Norikv__V1__GetResponse__MetaEntry entry = NORIKV__V1__GET_RESPONSE__META_ENTRY__INIT;
    Norikv__V1__GetResponse__MetaEntry *meta = &entry;
    if (ttl_ms != 0) {
        (void)snprintf(ttl_text, sizeof ttl_text, "%llu", (unsigned long long)ttl_ms);
        entry.key = (char *)(uintptr_t) "ttl_ms";
        entry.value = ttl_text;
        response.meta = &meta;
        response.n_meta = 1;
    }
    replies_add(get->replica->host->replies, get->caller, NK_OK, NULL, &response.base);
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
    if (err == NK_BUSY) {
        reject_get(get, err, HOST_SHORTAGE_TEXT);
        disk_report_shortage(&replica->host->disk, "read");
        return;
    }
    if (err != NK_OK) {
        struct caller caller = get->caller;
        replica_quarantine(replica, err, "reading", lsm_last_fault(replica->db));

        /* Redirect the client if possible, because another replica may have the value. */
        replica_reject_request(replica, caller);
        return;
    }
    if (value->expire_at_ms == 0) {
        respond_with_value(get, value, bytes, 0);
        return;
    }
    bool stale = may_be_stale(get);
    uint64_t now_ms = NK_BUG_INJECTED(ttl_by_reader_clock) ? nk_wall_ms(&replica->host->env->clock)
                                                           : expiry_check_time_ms(replica, stale);
    if (value->expire_at_ms > now_ms) {
        respond_with_value(get, value, bytes, value->expire_at_ms - now_ms);
        return;
    }
    if (NK_BUG_INJECTED(ttl_by_reader_clock) || stale) {
        /* A stale read does not have to be consistent with other reads. */
        respond_not_found(get);
        return;
    }
    if (!replica->is_leader) {
        replies_not_leader(replica->host->replies, get->caller, replica_leader_node(replica));
        return;
    }
    const char *message;
    err = replica_await_clock(get, &message);
    if (err != NK_OK) {
        reject_get(get, err, message);
    }
}
