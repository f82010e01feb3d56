#include "services/shardhost/api/scan_shards.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/replica/warming.h"

static const char lost_text[] =
    "SNAPSHOT_LOST: the snapshot of this scan is no longer available; start the scan again";

/* A shard moves from top to bottom, and may skip states. SHARD_EXPIRING returns to SHARD_READY. */
enum shard_state {
    /* A quorum has yet to confirm the read index. */
    SHARD_CONFIRMING,
    /* The replica has yet to apply the read index. */
    SHARD_APPLYING,
    SHARD_READY,
    /* A CLOCK command has yet to replicate the expiration of a key. */
    SHARD_EXPIRING,
    SHARD_EXCLUDED,
};

struct shard {
    uint32_t id;
    enum shard_state state;

    /* The snapshot must include read.index. The other fields are used only by SHARD_CONFIRMING. */
    struct raft_read read;

    /* The shard's snapshot, or NULL. The replica is pinned while this is set. */
    struct kv_scan_source *source;

    /* Set if the snapshot's expired keys may be omitted without a CLOCK command. */
    bool stale;

    /* Set if any key of the shard may have expired by source->now_ms without a CLOCK command. */
    bool may_have_expired_keys;
};

struct scan_shards {
    struct host *host;
    struct scan_shards_options options;

    /* The reason why the first shard was excluded, or NK_OK. */
    enum nk_err err;
    const char *message;

    /* The shards before this position are ready or excluded. */
    size_t polled_count;

    /* Set between scan_shards_acquire and scan_shards_release. */
    bool acquired;
    size_t count;
    struct shard shards[] __attribute__((counted_by(count)));
};

/* `message` must remain valid until the request has been rejected. */
static void exclude_shard(struct scan_shards *set, struct shard *shard, enum nk_err err,
                          const char *message)
{
    shard->state = SHARD_EXCLUDED;
    if (shard == &set->shards[0]) {
        set->err = err;
        set->message = message;
    }
}

/* Returns the replica of an included shard. Excludes the shard and returns NULL if the replica is
 * missing or is not running. */
static struct replica *running_replica(struct scan_shards *set, struct shard *shard)
{
    if (shard->state == SHARD_EXCLUDED) {
        return NULL;
    }
    struct replica *replica = set->host->by_shard[shard->id];
    if (replica == NULL || replica->state != REPLICA_RUNNING) {
        exclude_shard(set, shard, NK_NOT_LEADER, NULL);
        return NULL;
    }
    return replica;
}

static void fail_with_lost_snapshot(struct scan_shards *set)
{
    nk_counter_add(&set->host->metrics.lost_scan_snapshots, 1);
    exclude_shard(set, &set->shards[0], NK_OUT_OF_RANGE, lost_text);
}

/* Returns the snapshot of SCAN_SNAPSHOT_RESUME. Returns NULL and excludes the shard if the snapshot
 * has been lost. */
static struct lsm_snapshot *acquire_retained_snapshot(struct scan_shards *set)
{
    struct replica *replica = running_replica(set, &set->shards[0]);
    if (replica == NULL) {
        return NULL;
    }
    struct lsm_snapshot *snapshot =
        replica_check_open(replica, NULL) == NK_OK
            ? scan_snapshots_acquire(replica, set->options.user, set->options.point)
            : NULL;
    if (snapshot == NULL) {
        fail_with_lost_snapshot(set);
    }
    return snapshot;
}

/* ---- Waiting ---- */

/* A retained snapshot needs neither a read index nor the leadership. It is looked up on arrival, so
 * that the time for which the page waits for a worker does not count as idle time. */
static void begin_resumed_shard(struct scan_shards *set)
{
    set->shards[0].state = SHARD_READY;
    struct lsm_snapshot *snapshot = acquire_retained_snapshot(set);
    lsm_snapshot_release(&snapshot);
}

static void begin_shard(struct scan_shards *set, struct shard *shard, uint64_t now_us)
{
    struct replica *replica = running_replica(set, shard);
    if (replica == NULL) {
        return;
    }
    enum nk_err err = NK_OK;
    switch (read_wait_of(replica, set->options.mode, now_us)) {
    case READ_WAIT_NONE:
        shard->state = SHARD_READY;
        shard->read.index = replica_applied(replica).index;
        break;
    case READ_WAIT_APPLY:
        shard->state = SHARD_APPLYING;
        err = raft_read_begin(replica->raft, &shard->read);
        break;
    case READ_WAIT_READ_INDEX:
        shard->state = SHARD_CONFIRMING;
        err = replica_begin_read_index(replica, &shard->read);
        break;
    }
    if (err != NK_OK) {
        exclude_shard(set, shard, err, NULL);
    }
}

/* Returns whether the state machine's time has reached the time at which the request arrived. Until
 * then, proposes a CLOCK command unless another one or a leader transfer is in progress. */
static bool poll_clock(struct scan_shards *set, struct shard *shard, struct replica *replica)
{
    struct read_clock clock =
        read_clock_of_snapshot(replica, set->options.mode, set->options.received_us);
    if (clock.now_ms <= kv_time(replica->kv).log_ms) {
        return true;
    }
    const char *message;
    enum nk_err err = replica_propose_clock(replica, &message);
    if (err != NK_OK) {
        exclude_shard(set, shard, err, message);
    }
    return false;
}

/* Advances a shard as far as possible. Returns false if the shard still has to wait. */
static bool poll_shard(struct scan_shards *set, struct shard *shard)
{
    struct replica *replica = shard->state != SHARD_READY ? running_replica(set, shard) : NULL;
    if (replica == NULL) {
        return true;
    }

    /* The next leader may truncate the entry that the shard is waiting for. */
    enum nk_err err = replica->is_leader ? NK_OK : NK_NOT_LEADER;
    if (err == NK_OK && shard->state == SHARD_CONFIRMING) {
        err = raft_read_check(replica->raft, &shard->read);
        shard->state = err == NK_OK ? SHARD_APPLYING : SHARD_CONFIRMING;
    }
    if (err == NK_NOT_LEADER) {
        exclude_shard(set, shard, err, NULL);
    }
    if ((shard->state == SHARD_APPLYING && replica_applied(replica).index >= shard->read.index) ||
        (shard->state == SHARD_EXPIRING && poll_clock(set, shard, replica))) {
        shard->state = SHARD_READY;
    }
    return shard->state == SHARD_READY || shard->state == SHARD_EXCLUDED;
}

/* All shards wait concurrently, so it is sufficient to poll the first one that is still waiting. */
bool scan_shards_poll(struct scan_shards *set)
{
    while (set->polled_count < set->count && poll_shard(set, &set->shards[set->polled_count])) {
        set->polled_count++;
    }
    return set->polled_count == set->count;
}

/* ---- Snapshots ---- */

/* Returns the replica of a shard if it can be read now. Otherwise, excludes the shard. */
static struct replica *readable_replica(struct scan_shards *set, struct shard *shard)
{
    struct replica *replica = running_replica(set, shard);
    if (replica == NULL) {
        return NULL;
    }
    const char *closed_message;
    enum nk_err closed = replica_check_open(replica, &closed_message);
    if (replica_applied(replica).index < shard->read.index) {
        /* The replica was repaired or recreated after the shard had become ready. */
        exclude_shard(set, shard, NK_NOT_LEADER, NULL);
    } else if (closed != NK_OK) {
        exclude_shard(set, shard, closed, closed_message);
    }
    return shard->state != SHARD_EXCLUDED ? replica : NULL;
}

/* Pins the replica of a shard that has a snapshot, and sets the time of the snapshot's source. */
static void prepare_source(const struct scan_shards *set, struct shard *shard)
{
    struct replica *replica = set->host->by_shard[shard->id];
    replica_pin_tables(replica);

    /* The memtable may be flushed before it is known whether more pages follow. */
    if (set->options.snapshot_use == SCAN_SNAPSHOT_RETAIN) {
        lsm_snapshot_retain(shard->source->reader.snapshot);
    }
    struct read_clock clock = {.now_ms = shard->source->reader.time_ms};

    /* Most shards have no key that could expire, and do not need to read the log clock. */
    if (kv_expire_max_ms(replica->kv) > clock.now_ms) {
        clock = read_clock_of_snapshot(replica, set->options.mode, set->options.received_us);
    }
    shard->source->now_ms = clock.now_ms;
    shard->stale = clock.stale;
    shard->may_have_expired_keys = set->options.snapshot_use == SCAN_SNAPSHOT_RETAIN &&
                                   clock.now_ms > shard->source->reader.time_ms &&
                                   kv_index_due_ms(replica->kv) <= clock.now_ms;
}

static void acquire_resumed_shard(struct scan_shards *set, struct kv_scan *merge)
{
    struct shard *shard = &set->shards[0];
    struct kv_reader reader = {.snapshot = acquire_retained_snapshot(set),
                               .time_ms = set->options.point.applied_ms};
    if (reader.snapshot == NULL) {
        return;
    }
    replica_pin_tables(set->host->by_shard[shard->id]);
    shard->source = kv_scan_add_reader(merge, reader);
    shard->source->now_ms = set->options.point.now_ms;
}

static void acquire_group(struct scan_shards *set, struct shard *shards, size_t count,
                          struct kv_scan *merge)
{
    uint32_t ids[NK_WARM_GROUP_MAX] = {0};
    struct kv *kvs[NK_WARM_GROUP_MAX] = {0};
    struct kv_scan_source *sources[NK_WARM_GROUP_MAX];
    for (size_t i = 0; i < count; i++) {
        ids[i] = shards[i].id;
    }
    warming_load_trees(set->host, ids, count);
    for (size_t i = 0; i < count; i++) {
        const struct replica *replica = readable_replica(set, &shards[i]);
        kvs[i] = replica != NULL ? replica->kv : NULL;
    }
    kv_scan_add(merge, kvs, count, sources);
    for (size_t i = 0; i < count; i++) {
        shards[i].source = sources[i];
        if (sources[i] != NULL) {
            prepare_source(set, &shards[i]);
        }
    }
}

void scan_shards_acquire(struct scan_shards *set, struct kv_scan *merge)
{
    NK_ASSERT(set->polled_count == set->count && !set->acquired);
    set->acquired = true;
    if (set->options.snapshot_use == SCAN_SNAPSHOT_RESUME) {
        acquire_resumed_shard(set, merge);
        return;
    }
    for (size_t i = 0; i < set->count; i += NK_WARM_GROUP_MAX) {
        acquire_group(set, &set->shards[i], nk_min_size(set->count - i, NK_WARM_GROUP_MAX), merge);
    }
}

static void handle_read_error(struct scan_shards *set, struct shard *shard, enum nk_err err)
{
    struct replica *replica = set->host->by_shard[shard->id];
    if (err == NK_BUSY) {
        /* A shortage affects all shards, so fail the whole request. */
        disk_report_shortage(&set->host->disk, "read");
        exclude_shard(set, &set->shards[0], err, HOST_SHORTAGE_TEXT);
    } else {
        replica_quarantine(replica, err, "scanning", lsm_last_fault(replica->db));
        exclude_shard(set, shard, NK_NOT_LEADER, NULL);
    }
}

/* Returns whether the merge of a shard must be repeated after a CLOCK command.
 *
 * The later pages of a snapshot cannot be repeated at a newer state, so its first page waits for
 * the expirations of the whole shard. If the log is not writable, the scan proceeds instead, and
 * fails only if a later page reaches such a key. */
static bool needs_clock_command(const struct scan_shards *set, const struct shard *shard,
                                bool retains)
{
    const char *message;
    return !shard->stale &&
           (shard->source->omitted_live_key ||
            (retains && shard->may_have_expired_keys &&
             group_commit_check_writable(set->host->group_commit, &message) == NK_OK));
}

static void retain_snapshot(struct scan_shards *set)
{
    const struct shard *shard = &set->shards[0];
    struct scan_point *point = &set->options.point;
    *point =
        scan_snapshots_retain(set->host->by_shard[shard->id], set->options.user, shard->source);
    if (shard->stale) {
        point->applied_ms = point->now_ms;
    }
}

bool scan_shards_release(struct scan_shards *set, struct kv_scan *merge, enum nk_err err)
{
    enum scan_snapshot_use use = err == NK_OK ? set->options.snapshot_use : SCAN_SNAPSHOT_NONE;
    bool retains = use == SCAN_SNAPSHOT_RETAIN && kv_scan_page(merge).last_key.size > 0;
    if (retains && !needs_clock_command(set, &set->shards[0], retains)) {
        retain_snapshot(set);
    } else if (use == SCAN_SNAPSHOT_RESUME && set->shards[0].source != NULL &&
               kv_scan_page(merge).last_key.size == 0) {
        scan_snapshots_finish(set->host->by_shard[set->shards[0].id], set->options.point);
    }
    kv_scan_release(merge);
    bool valid = err == NK_OK;
    for (size_t i = 0; i < set->count; i++) {
        struct shard *shard = &set->shards[i];
        if (shard->source == NULL) {
            continue;
        }
        if (shard->source->failed) {
            handle_read_error(set, shard, err);
        } else if (shard->source->omitted_live_key &&
                   set->options.snapshot_use == SCAN_SNAPSHOT_RESUME) {
            fail_with_lost_snapshot(set);
        } else if (err == NK_OK && needs_clock_command(set, shard, retains)) {
            /* The key cannot simply be omitted after the CLOCK command, because a write that
             * precedes the command in the log may extend its TTL. */
            valid = false;
            shard->state = SHARD_EXPIRING;
            (void)poll_shard(set, shard);
        }
        replica_unpin_tables(set->host->by_shard[shard->id]);
        shard->source = NULL;
    }
    set->acquired = false;
    set->polled_count = 0;
    return valid;
}

/* ---- Results ---- */

struct scan_point scan_shards_point(const struct scan_shards *set)
{
    return set->options.point;
}

size_t scan_shards_included(const struct scan_shards *set, uint32_t *out_ids)
{
    size_t count = 0;
    for (size_t i = 0; i < set->count; i++) {
        if (set->shards[i].state != SHARD_EXCLUDED) {
            out_ids[count++] = set->shards[i].id;
        }
    }
    return count;
}

bool scan_shards_reject_if_failed(const struct scan_shards *set, struct caller caller)
{
    if (set->err == NK_OK) {
        return false;
    }
    const struct replica *replica = set->host->by_shard[set->shards[0].id];
    if (set->err != NK_NOT_LEADER) {
        replies_add(set->host->replies, caller, set->err, set->message, NULL);
    } else if (replica != NULL && replica->state != REPLICA_RUNNING) {
        replica_reject_request(replica, caller);
    } else {
        replies_not_leader(set->host->replies, caller,
                           replica != NULL ? replica_leader_node(replica) : "");
    }
    return true;
}

/* ---- Open and close ---- */

void scan_shards_open(struct host *host, const uint32_t *ids, size_t count,
                      const struct scan_shards_options *options, struct scan_shards **out_set)
{
    NK_ASSERT(count == 1 || (count > 1 && options->snapshot_use == SCAN_SNAPSHOT_NONE));
    struct scan_shards *set = nk_alloc_zero(1, sizeof *set + count * sizeof *set->shards);
    set->host = host;
    set->options = *options;
    set->count = count;
    uint64_t now_us = host_now_us(host);
    for (size_t i = 0; i < count && set->err == NK_OK; i++) {
        if (i % NK_WARM_GROUP_MAX == 0) {
            warming_load_leases(host, ids + i, nk_min_size(count - i, NK_WARM_GROUP_MAX));
        }
        set->shards[i].id = ids[i];
        if (options->snapshot_use == SCAN_SNAPSHOT_RESUME) {
            begin_resumed_shard(set);
        } else {
            begin_shard(set, &set->shards[i], now_us);
        }
    }
    if (set->err != NK_OK) {
        set->count = 1;
    }
    *out_set = set;
}

void scan_shards_close(struct scan_shards **set)
{
    NK_ASSERT(!(*set)->acquired);
    nk_free(*set);
    *set = NULL;
}
