/* A get needs a read point, then the value.
 *
 * Read point (thesis 6.4).  "lease" reads at the commit index while the leader's lease is valid,
 * and otherwise like "linearizable", which always has the read point confirmed.  Any replica
 * answers "stale_ok" with what it has applied, and "bounded_staleness" if it knows that this is not
 * older than limits.max_staleness_ms; a leader takes it for "lease".
 *
 * Value.  Memtables, filters and cached blocks are looked at on the loop; what is on disk only is
 * read by a worker.
 *
 * Expiry.  Log time decides (kv.h).  The state machine is at the last stamp that it has applied.  A
 * get of a value that has expired since then waits for a CLOCK command that moves the state machine
 * on, and looks the key up again.  So no later reader can see the value, on any leader.  If the
 * leadership was lost after the read point, no CLOCK can be proposed, and the get has to ask the
 * next leader; only gets that may be stale are answered with the time of a follower. */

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
    READ_CONFIRMED,
    READ_BOUNDED,
    READ_LOCAL,
};

static bool is_fresh(const struct replica *replica);
static bool may_be_stale(const struct request *get);
static bool parse(const struct request *get, struct nk_bytes *out_key, enum read_mode *out_mode);
static void look_up(const struct request *get, struct nk_bytes key);
static void answer(const struct request *get, enum nk_err err, const struct kv_value *value,
                   struct nk_bytes bytes);

static void refuse(const struct request *get, enum nk_err err, const char *message)
{
    replies_add(get->replica->host->replies, get->caller, err, message, NULL);
}

void get_serve(const struct request *get)
{
    struct replica *replica = get->replica;
    struct nk_bytes key;
    enum read_mode mode;
    if (!parse(get, &key, &mode)) {
        refuse(get, NK_INVALID, "not a GetRequest that a gateway sends");
        return;
    }
    struct raft_status status;
    raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
    bool is_new = status.applied == 0 && status.persisted == 0; /* it lacks all that there is */
    if (get->at_read_point || (mode == READ_LOCAL && !is_new) ||
        (mode == READ_BOUNDED && !replica->leads && is_fresh(replica))) {
        look_up(get, key);
        return;
    }
    if (mode == READ_CONFIRMED || !status.lease_valid) {
        if (replica_await_read_point(get) != NK_OK) {
            replies_not_leader(replica->host->replies, get->caller, replica_leader_node(replica));
        }
    } else if (status.applied < status.commit) {
        replica_await_applied(get, status.commit);
    } else {
        look_up(get, key);
    }
}

/* The log time for which a replica answers.  That of a follower is as old as what it has applied: a
 * key whose value was renewed in time must not be missing in between.  An entry that waits for its
 * commit may renew it, and was stamped after the last one that is applied. */
static uint64_t answer_time_ms(const struct replica *replica, bool stale)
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

/* What this follower has applied is recent enough for "bounded_staleness". */
static bool is_fresh(const struct replica *replica)
{
    const struct host *host = replica->host;
    uint64_t fresh_ms = raft_fresh_ms(replica->raft);
    return fresh_ms != 0 &&
           host_now_us(host) / NK_US_PER_MS - fresh_ms <= host->config->limits.max_staleness_ms;
}

/* A follower may answer it from what it has applied. */
static bool may_be_stale(const struct request *get)
{
    const struct replica *replica = get->replica;
    struct nk_bytes key;
    enum read_mode mode;
    return !replica->leads && parse(get, &key, &mode) &&
           (mode == READ_LOCAL || (mode == READ_BOUNDED && is_fresh(replica)));
}

/* The key is borrowed from host->decode. */
static bool parse(const struct request *get, struct nk_bytes *out_key, enum read_mode *out_mode)
{
    static const struct {
        const char *name;
        enum read_mode mode;
    } modes[] = {
        {"", READ_LEASE},
        {"lease", READ_LEASE},
        {"linearizable", READ_CONFIRMED},
        {"strong", READ_CONFIRMED},
        {"bounded_staleness", READ_BOUNDED},
        {"stale_ok", READ_LOCAL},
        {"eventual", READ_LOCAL},
    };
    *out_key = nk_bytes_of(NULL, 0);
    *out_mode = READ_LEASE;
    if (get->op != NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET) {
        return true; /* it has no key */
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

/* ---- The value ---- */

static void read_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    read->err =
        kv_reader_get(&read->reader, nk_buf_bytes(&read->names), &read->found, &read->value);
}

static void read_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    const struct request *get = table_read_request(read);
    if (get != NULL) {
        answer(get, read->err, &read->found, nk_buf_bytes(&read->value));
        backup_ops_record_latency(get);
    }
    table_read_end(read);
}

static void look_up(const struct request *get, struct nk_bytes key)
{
    struct replica *replica = get->replica;
    struct host *host = replica->host;
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE) {
        replies_add(host->replies, get->caller, NK_OK, NULL, NULL);
        return;
    }
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_POINT) {
        backup_ops_answer_read_point(get);
        return;
    }
    const char *closed = replica_closed_for_restore(replica);
    if (closed != NULL && !NK_BUG_INJECTED(restoring_shard_serves)) {
        refuse(get, NK_RESTORING, closed);
        return;
    }
    struct kv_value value;
    enum nk_err err = kv_get(replica->kv, key, LSM_MEMORY, &value, &host->value);
    if (err != NK_WOULD_BLOCK) {
        answer(get, err, &value, nk_buf_bytes(&host->value));
    } else if (table_read_begin(get, key, read_run, read_done) != NK_OK) {
        refuse(get, NK_BUSY, "OVERLOADED: too many reads wait for the disk");
    }
}

/* `ttl_ms`: how long the value still lives; 0: for ever. */
static void answer_value(const struct request *get, const struct kv_value *value,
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

static void answer_missing(const struct request *get)
{
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    replies_add(get->replica->host->replies, get->caller, NK_OK, NULL, &response.base);
}

/* The value has been looked up: answers, or waits until log time has passed its expiry. */
static void answer(const struct request *get, enum nk_err err, const struct kv_value *value,
                   struct nk_bytes bytes)
{
    struct replica *replica = get->replica;
    if (err == NK_NOT_FOUND) {
        answer_missing(get);
        return;
    }
    if (err == NK_BUSY) {
        refuse(get, err, HOST_SHORTAGE_TEXT);
        disk_note_shortage(&replica->host->disk, "a read");
        return;
    }
    if (err != NK_OK) {
        struct caller caller = get->caller;
        replica_quarantine(replica, err, "reading", lsm_last_fault(replica->db));
        replica_refuse_damaged(replica, caller); /* another replica may have the value */
        return;
    }
    if (value->expire_at_ms == 0) {
        answer_value(get, value, bytes, 0);
        return;
    }
    bool stale = may_be_stale(get);
    uint64_t now_ms = NK_BUG_INJECTED(ttl_by_reader_clock) ? nk_wall_ms(&replica->host->env->clock)
                                                           : answer_time_ms(replica, stale);
    if (value->expire_at_ms > now_ms) {
        answer_value(get, value, bytes, value->expire_at_ms - now_ms);
        return;
    }
    if (NK_BUG_INJECTED(ttl_by_reader_clock) || stale) {
        answer_missing(get); /* a follower's answer may be older or newer than others */
        return;
    }
    if (!replica->leads) {
        replies_not_leader(replica->host->replies, get->caller, replica_leader_node(replica));
        return;
    }
    const char *message;
    err = replica_await_clock(get, &message);
    if (err != NK_OK) {
        refuse(get, err, message);
    }
}
