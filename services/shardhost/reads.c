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

#include "services/shardhost/reads.h"

#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/backups.h"
#include "services/shardhost/table_read.h"

enum read_mode {
    READ_LEASE,
    READ_CONFIRMED,
    READ_BOUNDED,
    READ_LOCAL,
};

static bool is_fresh(const struct shard *shard);
static bool may_be_stale(const struct request *get);
static bool parse(const struct request *get, struct nk_bytes *out_key, enum read_mode *out_mode);
static void look_up(const struct request *get, struct nk_bytes key);
static void answer(const struct request *get, enum nk_err err, const struct kv_value *value,
                   struct nk_bytes bytes);

static void refuse(const struct request *get, enum nk_err err, const char *message)
{
    replies_add(get->shard->host->replies, get->caller, err, message, NULL);
}

void reads_serve(const struct request *get)
{
    struct shard *shard = get->shard;
    struct nk_bytes key;
    enum read_mode mode;
    if (!parse(get, &key, &mode)) {
        refuse(get, NK_INVALID, "not a GetRequest that a gateway sends");
        return;
    }
    struct raft_status status;
    raft_get_status(shard->raft, host_now_us(shard->host) / NK_US_PER_MS, &status);
    bool is_new = status.applied == 0 && status.persisted == 0; /* it lacks all that there is */
    if (get->at_read_point || (mode == READ_LOCAL && !is_new) ||
        (mode == READ_BOUNDED && !shard->leads && is_fresh(shard))) {
        look_up(get, key);
        return;
    }
    if (mode == READ_CONFIRMED || !status.lease_valid) {
        if (shard_await_read_point(get) != NK_OK) {
            replies_not_leader(shard->host->replies, get->caller, shard_leader_node(shard));
        }
    } else if (status.applied < status.commit) {
        shard_await_applied(get, status.commit);
    } else {
        look_up(get, key);
    }
}

/* The log time for which a replica answers.  That of a follower is as old as what it has applied: a
 * key whose value was renewed in time must not be missing in between.  An entry that waits for its
 * commit may renew it, and was stamped after the last one that is applied. */
static uint64_t answer_time_ms(const struct shard *shard, bool stale)
{
    uint64_t now_ms = host_now_us(shard->host) / NK_US_PER_MS;
    uint64_t log_ms = shard_time_ms(shard);
    if (!stale) {
        return log_ms;
    }
    struct raft_status status;
    raft_get_status(shard->raft, now_ms, &status);
    uint64_t fresh_ms = raft_fresh_ms(shard->raft);
    log_ms -= fresh_ms != 0 ? nk_min_u64(now_ms - fresh_ms, log_ms) : 0;
    return status.last > status.applied ? nk_min_u64(log_ms, kv_time(shard->kv).log_ms) : log_ms;
}

/* What this follower has applied is recent enough for "bounded_staleness". */
static bool is_fresh(const struct shard *shard)
{
    const struct host *host = shard->host;
    uint64_t fresh_ms = raft_fresh_ms(shard->raft);
    return fresh_ms != 0 &&
           host_now_us(host) / NK_US_PER_MS - fresh_ms <= host->config->limits.max_staleness_ms;
}

/* A follower may answer it from what it has applied. */
static bool may_be_stale(const struct request *get)
{
    const struct shard *shard = get->shard;
    struct nk_bytes key;
    enum read_mode mode;
    return !shard->leads && parse(get, &key, &mode) &&
           (mode == READ_LOCAL || (mode == READ_BOUNDED && is_fresh(shard)));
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
    struct nk_arena *arena = &get->shard->host->decode;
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
        backups_record_latency(get);
    }
    table_read_end(read);
}

static void look_up(const struct request *get, struct nk_bytes key)
{
    struct shard *shard = get->shard;
    struct host *host = shard->host;
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE) {
        replies_add(host->replies, get->caller, NK_OK, NULL, NULL);
        return;
    }
    if (get->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_POINT) {
        backups_answer_read_point(get);
        return;
    }
    const char *closed = shard_closed_for_restore(shard);
    if (closed != NULL && !NK_BUG_INJECTED(restoring_shard_serves)) {
        refuse(get, NK_RESTORING, closed);
        return;
    }
    struct kv_value value;
    enum nk_err err = kv_get(shard->kv, key, LSM_MEMORY, &value, &host->value);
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
    replies_add(get->shard->host->replies, get->caller, NK_OK, NULL, &response.base);
}

static void answer_missing(const struct request *get)
{
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    replies_add(get->shard->host->replies, get->caller, NK_OK, NULL, &response.base);
}

/* The value has been looked up: answers, or waits until log time has passed its expiry. */
static void answer(const struct request *get, enum nk_err err, const struct kv_value *value,
                   struct nk_bytes bytes)
{
    struct shard *shard = get->shard;
    if (err == NK_NOT_FOUND) {
        answer_missing(get);
        return;
    }
    if (err == NK_BUSY) {
        refuse(get, err, HOST_SHORTAGE_TEXT);
        disk_note_shortage(&shard->host->disk, "a read");
        return;
    }
    if (err != NK_OK) {
        struct caller caller = get->caller;
        shard_quarantine(shard, err, "reading", lsm_last_fault(shard->db));
        shard_refuse_damaged(shard, caller); /* another replica may have the value */
        return;
    }
    if (value->expire_at_ms == 0) {
        answer_value(get, value, bytes, 0);
        return;
    }
    bool stale = may_be_stale(get);
    uint64_t now_ms = NK_BUG_INJECTED(ttl_by_reader_clock) ? nk_wall_ms(&shard->host->env->clock)
                                                           : answer_time_ms(shard, stale);
    if (value->expire_at_ms > now_ms) {
        answer_value(get, value, bytes, value->expire_at_ms - now_ms);
        return;
    }
    if (NK_BUG_INJECTED(ttl_by_reader_clock) || stale) {
        answer_missing(get); /* a follower's answer may be older or newer than others */
        return;
    }
    if (!shard->leads) {
        replies_not_leader(shard->host->replies, get->caller, shard_leader_node(shard));
        return;
    }
    const char *message;
    err = shard_await_clock(get, &message);
    if (err != NK_OK) {
        refuse(get, err, message);
    }
}
