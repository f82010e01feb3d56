/* A new leader *loads* the leases from a snapshot on a worker, and then follows the commands that
 * it applies. The shard continues to apply entries during a load, so their reports are collected
 * and added to the result. A keyspace that an import has replaced is loaded in the same way.
 *
 * The leases of a keyspace are a sorted array, which is searched in full whenever its earliest
 * deadline may have passed. That takes less than a millisecond for the largest keyspace, and needs
 * a fifth of the memory of a hash table with a heap. */

#include "services/shardhost/maintenance/lease_table.h"

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "proto/binary.h"
#include "services/shardhost/maintenance/expiration.h"

/* An *outage* is a period in which a shard accepts no renewals, and that is longer than the
 * shortest TTL. Shorter interruptions, such as a leader transfer, do not restart the TTLs. */
#define OUTAGE_US   NK_US_PER_SEC

/* The tables are checked several times within that period, so that one failed or late check is not
 * mistaken for an outage. */
#define INTERVAL_US (OUTAGE_US / 4)

struct lease_tables {
    /* The monotonic time of the next check, or UINT64_MAX if no table has a lease. */
    uint64_t due_us;

    /* The memory and the number of keyspaces at the last check, and whether the memory was within
     * its limit. */
    size_t bytes;
    size_t keyspace_count;
    bool fits;
};

struct lease_table {
    /* The table is discarded when the term or the revision floor changes. */
    raft_term term;
    int64_t floor;

    /* Maps names to struct lease_keyspace. Once `is_loaded` is set, it has every keyspace. */
    struct nk_map keyspaces;
    bool is_loaded;

    /* The load in progress, or NULL. */
    struct lease_load *load;

    /* The monotonic time of the last check at which the leader could accept renewals. */
    uint64_t available_us;
};

struct lease_load {
    struct nk_job job;
    struct replica *replica;

    /* An array of the struct kv_lease_report that have arrived since the snapshot. */
    struct nk_buf later_reports;

    /* The worker owns these fields until the job is done. */
    struct kv_reader reader;
    struct nk_map keyspaces;
    enum nk_err err;
};

struct handed_lease {
    uint64_t keyspace_id;
    int64_t id;
    uint64_t remaining_ms;
};

/* The fields are those of a LeaseHandover. */
struct lease_handover {
    raft_term term;
    raft_index applied_index;
    uint64_t available_ms;

    /* The monotonic time of the first message, and an array of struct handed_lease. */
    uint64_t received_us;
    struct nk_buf leases;
};

/* ---- Keyspaces ---- */

/* Works like nk_map_next, but returns the keyspace. */
static struct lease_keyspace *next_keyspace(const struct nk_map *keyspaces, size_t *position)
{
    const struct nk_map_entry *entry = nk_map_next(keyspaces, position);
    return entry != NULL ? entry->value : NULL;
}

static struct lease *leases_of(const struct lease_keyspace *keyspace)
{
    return (struct lease *)keyspace->leases.data;
}

static size_t count_leases(const struct lease_keyspace *keyspace)
{
    return keyspace->leases.size / sizeof(struct lease);
}

/* Returns the position of the first lease whose ID is not lower than `id`. */
static size_t find_position(const struct lease_keyspace *keyspace, int64_t id)
{
    size_t low = 0;
    for (size_t high = count_leases(keyspace); low < high;) {
        size_t middle = low + (high - low) / 2;
        if ((uint64_t)leases_of(keyspace)[middle].id < (uint64_t)id) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

struct lease *lease_table_find_lease(const struct lease_keyspace *keyspace, int64_t id)
{
    size_t at = find_position(keyspace, id);
    struct lease *lease = at < count_leases(keyspace) ? &leases_of(keyspace)[at] : NULL;
    return lease != NULL && lease->id == id && lease->ttl_s > 0 ? lease : NULL;
}

static uint64_t full_deadline_us(const struct lease *lease, uint64_t now_us)
{
    return now_us + (uint64_t)lease->ttl_s * NK_US_PER_SEC;
}

void lease_table_renew(const struct replica *replica, struct lease *lease)
{
    NK_ASSERT(lease->deadline_us != 0);
    lease->deadline_us = full_deadline_us(lease, host_now_us(replica->host));
    lease->index = replica_applied(replica).index;
}

static void restart_ttls(struct lease_keyspace *keyspace, uint64_t now_us)
{
    for (size_t i = 0; i < count_leases(keyspace); i++) {
        struct lease *lease = &leases_of(keyspace)[i];
        lease->deadline_us = lease->deadline_us != 0 ? full_deadline_us(lease, now_us) : 0;
    }
}

static void store_lease(struct lease_keyspace *keyspace, const struct kv_lease_report *report,
                        uint64_t now_us)
{
    size_t count = count_leases(keyspace);
    size_t at = find_position(keyspace, report->id);
    if (at == count || leases_of(keyspace)[at].id != report->id) {
        (void)nk_buf_extend(&keyspace->leases, sizeof(struct lease));
        memmove(&leases_of(keyspace)[at + 1], &leases_of(keyspace)[at],
                (count - at) * sizeof(struct lease));
    }
    struct lease *lease = &leases_of(keyspace)[at];
    *lease = (struct lease){.id = report->id, .ttl_s = report->ttl_s, .index = report->index};
    lease->deadline_us = lease->ttl_s > 0 ? full_deadline_us(lease, now_us) : 0;
    keyspace->due_us = nk_min_u64(keyspace->due_us, lease->deadline_us);
    if (lease->ttl_s > 0 && report->deadline_ms <= keyspace->expiration_ms) {
        keyspace->barrier_index = keyspace->expiration_index;
    }
}

static struct nk_bytes name_of(const struct kv_lease_report *report)
{
    return nk_bytes_of(report->name, report->name_size);
}

/* Adds a report to a map of keyspaces, and returns its keyspace. `is_complete` must be set if a
 * keyspace that is missing from the map has no leases. May be called on any thread. */
static struct lease_keyspace *add_report(struct nk_map *keyspaces, bool is_complete,
                                         const struct kv_lease_report *report, uint64_t now_us)
{
    struct lease_keyspace *keyspace = nk_map_get(keyspaces, name_of(report));
    if (keyspace == NULL) {
        keyspace = nk_alloc_zero(1, sizeof *keyspace);
        keyspace->is_loaded = is_complete;
        (void)nk_map_put(keyspaces, name_of(report), keyspace);
    }
    if (keyspace->state.keyspace_id != report->keyspace_id) {
        nk_buf_deinit(&keyspace->leases);
    }
    keyspace->state = *report;
    keyspace->is_loaded &= !report->is_replaced;
    if (keyspace->is_loaded && report->id != 0) {
        store_lease(keyspace, report, now_us);
    }
    return keyspace;
}

static void free_keyspaces(struct nk_map *keyspaces)
{
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = next_keyspace(keyspaces, &at)) != NULL;) {
        nk_buf_deinit(&keyspace->leases);
        nk_free(keyspace);
    }
    nk_map_deinit(keyspaces);
}

/* ---- Tables ---- */

/* Returns whether the replica leads an open shard, and has applied the entries of earlier terms. */
static bool needs_table(const struct replica *replica)
{
    return replica->is_leader && kv_has_keyspaces(replica->kv) &&
           replica_applied(replica).term == replica->term &&
           replica_check_open(replica, NULL) == NK_OK;
}

/* Returns the replica's table, or NULL if it has none or the table is outdated. */
static struct lease_table *current_table(const struct replica *replica)
{
    struct lease_table *table = replica->leases.table;
    return table != NULL && table->term == replica->term && needs_table(replica) &&
                   table->floor == kv_revision_floor(replica->kv)
               ? table
               : NULL;
}

static void discard_table(struct replica *replica)
{
    struct lease_table *table = replica->leases.table;
    if (table != NULL) {
        replica->leases.discarded_term = table->term;
        replica->leases.table = NULL;
        free_keyspaces(&table->keyspaces);
        nk_free(table);
    }
}

void lease_table_schedule(struct replica *replica)
{
    if (current_table(replica) != NULL ||
        (replica->leases.table == NULL && !needs_table(replica))) {
        return;
    }
    discard_table(replica);
    replica->host->lease_tables->due_us = 0;
    if (needs_table(replica)) {
        struct lease_table *table = nk_alloc_zero(1, sizeof *table);
        table->term = replica->term;
        table->floor = kv_revision_floor(replica->kv);
        nk_map_init(&table->keyspaces);
        replica->leases.table = table;
        work_queue_add(replica, WORK_LEASES);
    }
}

void lease_table_observe(void *ctx, const struct kv_lease_report *report)
{
    struct replica *replica = ctx;
    struct lease_table *table = replica->leases.table;
    if (table == NULL) {
        return;
    }
    if (table->load != NULL) {
        nk_buf_append(&table->load->later_reports, nk_bytes_of(report, sizeof *report));
    }
    struct lease_tables *tables = replica->host->lease_tables;
    uint64_t now_us = report->id != 0 ? host_now_us(replica->host) : 0;
    struct lease_keyspace *keyspace =
        add_report(&table->keyspaces, table->is_loaded, report, now_us);
    if (report->is_replaced ||
        (report->id != 0 &&
         (tables->due_us == UINT64_MAX ||
          (keyspace->has_backlog && report->index == keyspace->expiration_index)))) {
        tables->due_us = 0;
    }
}

enum nk_err lease_table_find(const struct replica *replica, struct nk_bytes name,
                             const struct lease_keyspace **out_keyspace)
{
    const struct lease_table *table = current_table(replica);
    if (table == NULL || !table->is_loaded) {
        return kv_has_keyspaces(replica->kv) ? NK_WOULD_BLOCK : NK_NOT_FOUND;
    }
    const struct lease_keyspace *keyspace = nk_map_get(&table->keyspaces, name);
    if (keyspace == NULL || !keyspace->is_loaded) {
        return keyspace == NULL ? NK_NOT_FOUND : NK_WOULD_BLOCK;
    }
    *out_keyspace = keyspace;
    return NK_OK;
}

const struct lease_keyspace *lease_table_next(const struct replica *replica, size_t *position)
{
    const struct lease_table *table = current_table(replica);
    return table != NULL ? next_keyspace(&table->keyspaces, position) : NULL;
}

bool lease_table_is_full(const struct host *host, const struct lease_keyspace *keyspace)
{
    const struct lease_tables *tables = host->lease_tables;
    return !tables->fits &&
           (sizeof *keyspace + keyspace->leases.capacity) * tables->keyspace_count >= tables->bytes;
}

/* ---- Handovers ---- */

static void discard_handover(struct replica *replica)
{
    if (replica->leases.handover != NULL) {
        nk_buf_deinit(&replica->leases.handover->leases);
        nk_free(replica->leases.handover);
        replica->leases.handover = NULL;
    }
}

/* Returns whether only the replica's current table can have acknowledged renewals since the times
 * of its handover were collected. A leader of an intervening term that committed no entry had no
 * table. The replica must lead, or must have just resigned. */
static bool is_from_predecessor(const struct replica *replica)
{
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    raft_term term = replica->leases.handover->term;
    return status.previous_term <= term && term < replica->term &&
           replica->term != replica->leases.discarded_term;
}

/* Shortens the full TTLs with which the leases were loaded, unless the transfer has turned into an
 * outage. Keeps the handover while it may still be needed for a table that is not loaded yet. */
static void apply_handover(struct replica *replica)
{
    const struct lease_handover *handover = replica->leases.handover;
    const struct lease_table *table = current_table(replica);
    uint64_t now_us = host_now_us(replica->host);
    if (handover == NULL ||
        ((table == NULL || !table->is_loaded) && now_us - handover->received_us <= OUTAGE_US)) {
        return;
    }
    bool is_valid = table != NULL && is_from_predecessor(replica) &&
                    log_clock_undelayed_ms(&replica->clock, now_us) <=
                        handover->available_ms + OUTAGE_US / NK_US_PER_MS;
    const struct handed_lease *handed = (const struct handed_lease *)handover->leases.data;
    struct lease_keyspace *keyspace = NULL;
    for (size_t i = 0; is_valid && i < handover->leases.size / sizeof *handed; i++) {
        if (i == 0 || handed[i].keyspace_id != handed[i - 1].keyspace_id) {
            keyspace = NULL;
            struct lease_keyspace *other;
            for (size_t at = 0; (other = next_keyspace(&table->keyspaces, &at)) != NULL;) {
                keyspace = other->state.keyspace_id == handed[i].keyspace_id ? other : keyspace;
            }
        }

        /* A lease with a higher index has been granted or renewed since the handover. */
        struct lease *lease =
            keyspace != NULL ? lease_table_find_lease(keyspace, handed[i].id) : NULL;
        if (lease != NULL && lease->index <= handover->applied_index) {
            lease->deadline_us =
                nk_min_u64(lease->deadline_us, now_us + handed[i].remaining_ms * NK_US_PER_MS);
            keyspace->due_us = nk_min_u64(keyspace->due_us, lease->deadline_us);
        }
    }
    discard_handover(replica);
}

static void collect_times(const struct replica *replica, const struct lease_table *table,
                          struct lease_handover *out_handover)
{
    uint64_t now_us = host_now_us(replica->host);
    uint64_t log_ms = replica_time_ms(replica);
    *out_handover = (struct lease_handover){
        .applied_index = replica_applied(replica).index,
        .available_ms = log_ms - nk_min_u64((now_us - table->available_us) / NK_US_PER_MS, log_ms),
    };
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = next_keyspace(&table->keyspaces, &at)) != NULL;) {
        for (size_t i = 0; i < count_leases(keyspace); i++) {
            const struct lease *lease = &leases_of(keyspace)[i];
            uint64_t remaining_us = lease->deadline_us - nk_min_u64(lease->deadline_us, now_us);
            const struct handed_lease handed = {keyspace->state.keyspace_id, lease->id,
                                                (remaining_us + NK_US_PER_MS - 1) / NK_US_PER_MS};
            nk_buf_append(&out_handover->leases, nk_bytes_of(&handed, sizeof handed));
        }
    }
}

/* Sends one message for each keyspace. A keyspace is omitted if it might overflow the queue to the
 * peer, which would lose Raft messages. */
static void send_times(const struct replica *replica, uint64_t store,
                       const struct lease_handover *handover)
{
    struct peers *peers = replica->host->peers;
    const struct handed_lease *handed = (const struct handed_lease *)handover->leases.data;
    size_t count = handover->leases.size / sizeof *handed;
    Norikv__Internal__V1__LeaseHandover times = NORIKV__INTERNAL__V1__LEASE_HANDOVER__INIT;
    times.shard = replica->shard_id;
    times.term = replica->term;
    times.applied_index = handover->applied_index;
    times.available_ms = handover->available_ms;
    times.lease_id = nk_alloc_zero(count + 1, sizeof *times.lease_id);
    times.remaining_ms = nk_alloc_zero(count + 1, sizeof *times.remaining_ms);
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_LEASE_HANDOVER;
    message.lease_handover = &times;
    for (size_t i = 0; i < count; i++) {
        times.keyspace_id = handed[i].keyspace_id;
        times.lease_id[times.n_lease_id++] = handed[i].id;
        times.remaining_ms[times.n_remaining_ms++] = handed[i].remaining_ms;
        if (i + 1 < count && handed[i + 1].keyspace_id == times.keyspace_id) {
            continue;
        }
        if (peers_measure_network(peers).queued_bytes + times.n_lease_id * sizeof *handed <=
            NK_FRAME_BYTES_MAX / 2) {
            peers_send_membership(peers, store, &message);
        }
        times.n_lease_id = times.n_remaining_ms = 0;
    }
    nk_free(times.lease_id);
    nk_free(times.remaining_ms);
}

/* The times follow the resignation, so that they do not delay the election on a slow link. A leader
 * that resigns before it has loaded its table passes on the times that it has received. */
void lease_table_hand_over(struct replica *replica, uint64_t store)
{
    apply_handover(replica);
    const struct lease_table *table = current_table(replica);
    if (table != NULL && table->is_loaded) {
        struct lease_handover handover;
        collect_times(replica, table, &handover);
        send_times(replica, store, &handover);
        nk_buf_deinit(&handover.leases);
    } else if (replica->leases.handover != NULL && is_from_predecessor(replica)) {
        /* A delayed append may have set this replica's log time back. Subtract the difference,
         * because the successor uses that log time to detect an outage. */
        uint64_t now_us = host_now_us(replica->host);
        uint64_t omitted_ms = log_clock_undelayed_ms(&replica->clock, now_us) -
                              log_clock_now_ms(&replica->clock, now_us);
        struct lease_handover handover = *replica->leases.handover;
        handover.available_ms -= nk_min_u64(omitted_ms, handover.available_ms);
        send_times(replica, store, &handover);
    }
}

bool lease_table_receive_handover(struct host *host,
                                  const Norikv__Internal__V1__LeaseHandover *message)
{
    if (message->shard >= host->total_shards || message->n_lease_id != message->n_remaining_ms) {
        return false;
    }
    struct replica *replica = host->by_shard[message->shard];

    /* After two transfers in quick succession, the times of the first leader can arrive last. */
    if (replica == NULL ||
        (replica->leases.handover != NULL && replica->leases.handover->term > message->term)) {
        return true;
    }
    if (replica->leases.handover == NULL || replica->leases.handover->term != message->term) {
        discard_handover(replica);
        replica->leases.handover = nk_alloc(sizeof *replica->leases.handover);
        *replica->leases.handover = (struct lease_handover){.term = message->term,
                                                            .applied_index = message->applied_index,
                                                            .available_ms = message->available_ms,
                                                            .received_us = host_now_us(host)};
    }
    for (size_t i = 0; i < message->n_lease_id; i++) {
        const struct handed_lease lease = {message->keyspace_id, message->lease_id[i],
                                           message->remaining_ms[i]};
        nk_buf_append(&replica->leases.handover->leases, nk_bytes_of(&lease, sizeof lease));
    }
    work_queue_add(replica, WORK_LEASES);
    host->lease_tables->due_us = 0;
    return true;
}

void lease_table_forget(struct replica *replica)
{
    discard_table(replica);
    discard_handover(replica);
}

/* ---- Loading ---- */

static void add_loaded_report(void *ctx, const struct kv_lease_report *report)
{
    (void)add_report(ctx, true, report, 0);
}

static void load_leases_run(struct nk_job *job)
{
    struct lease_load *load = NK_CONTAINER_OF(job, struct lease_load, job);
    load->err = kv_reader_report_leases(&load->reader, add_loaded_report, &load->keyspaces);
}

/* Moves the loaded leases to the keyspaces that lack them, and starts their TTLs. */
static void adopt_leases(struct lease_table *table, struct lease_load *load, uint64_t now_us)
{
    const struct kv_lease_report *reports =
        (const struct kv_lease_report *)load->later_reports.data;
    for (size_t i = 0; i < load->later_reports.size / sizeof *reports; i++) {
        add_loaded_report(&load->keyspaces, &reports[i]);
    }
    struct lease_keyspace *loaded;
    for (size_t at = 0; (loaded = next_keyspace(&load->keyspaces, &at)) != NULL;) {
        loaded->state.id = 0;
        loaded->state.is_replaced = false;
        (void)add_report(&table->keyspaces, false, &loaded->state, now_us);
    }
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = next_keyspace(&table->keyspaces, &at)) != NULL;) {
        loaded = nk_map_get(&load->keyspaces, name_of(&keyspace->state));
        if (!keyspace->is_loaded && loaded != NULL && loaded->is_loaded) {
            keyspace->leases = loaded->leases;
            nk_buf_init(&loaded->leases);
            restart_ttls(keyspace, now_us);
            keyspace->due_us = 0;
            keyspace->barrier_index = keyspace->expiration_index;
        }
        keyspace->is_loaded |= loaded == NULL || loaded->is_loaded;
    }
    table->available_us = table->is_loaded ? table->available_us : now_us;
    table->is_loaded = true;
}

static void end_load(struct lease_load *load)
{
    struct replica *replica = load->replica;
    struct lease_table *table = replica->leases.table;
    if (table != NULL && table->load == load) {
        table->load = NULL;
        if (load->err == NK_OK) {
            adopt_leases(table, load, host_now_us(replica->host));
            apply_handover(replica);
            replica_resume_waiting(replica);
            replica->host->lease_tables->due_us = 0;
        }
    }
    free_keyspaces(&load->keyspaces);
    nk_buf_deinit(&load->later_reports);
    kv_reader_release(&load->reader);
    replica_unpin_tables(replica);
    job_counter_end(&replica->host->jobs);
    nk_free(load);
}

static void load_leases_done(struct nk_job *job)
{
    struct lease_load *load = NK_CONTAINER_OF(job, struct lease_load, job);
    struct replica *replica = load->replica;
    if (load->err == NK_BUSY) {
        disk_report_shortage(&replica->host->disk, "read");
    } else if (load->err != NK_OK) {
        replica_quarantine(replica, load->err, "reading leases", lsm_last_fault(replica->db));
    }
    end_load(load);
}

static void start_load(struct replica *replica)
{
    struct lease_load *load = nk_alloc_zero(1, sizeof *load);
    load->job = (struct nk_job){.run = load_leases_run, .done = load_leases_done};
    load->replica = replica;
    nk_map_init(&load->keyspaces);
    kv_reader_acquire(replica->kv, &load->reader);
    replica_pin_tables(replica);
    job_counter_begin(&replica->host->jobs);
    replica->leases.table->load = load;
    if (nk_worker_submit(&replica->host->env->worker, NK_LANE_READ, &load->job) != NK_OK) {
        load->err = NK_BUSY;
        end_load(load);
    }
}

/* ---- Expiration ---- */

/* Returns whether a renewal that arrived now would succeed. On a slow network, the leader's own
 * lease has gaps, in which a renewal waits for a read index. */
static bool accepts_renewals(struct replica *replica, uint64_t now_us)
{
    struct raft_status status;
    raft_get_status(replica->raft, now_us / NK_US_PER_MS, &status);
    return status.lease_valid || (status.confirmed && status.applied >= status.commit);
}

/* A failed proposal is repeated after the next check. So is an expiration that has had no effect,
 * because log time has not reached the stored deadlines. */
static void propose_expiration(struct replica *replica, struct lease_keyspace *keyspace,
                               int64_t *ids, size_t count)
{
    Norikv__Internal__V1__KeyspaceLeaseIds expired = NORIKV__INTERNAL__V1__KEYSPACE_LEASE_IDS__INIT;
    expired.ids = ids;
    expired.n_ids = count;
    Norikv__Internal__V1__KeyspaceWrite command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    command.keyspace = nk_binary_of(name_of(&keyspace->state));
    command.command_case = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_EXPIRE_LEASES;
    command.expire_leases = &expired;
    command.step_keys = replica->host->config->limits.step_keys;
    struct nk_buf packed = {0};
    nk_pack(&command.base, &packed);
    if (replica_propose_internal(replica, KV_OP_KEYSPACE, nk_buf_bytes(&packed),
                                 &keyspace->expiration_index) == NK_OK) {
        keyspace->expiration_ms = replica_time_ms(replica);
    }
    nk_buf_deinit(&packed);
}

/* Removes the revoked leases from the array. If `may_revoke` is set, also proposes to revoke the
 * expired leases, which then accept no renewal. */
static void expire_leases(struct replica *replica, struct lease_keyspace *keyspace, bool may_revoke,
                          uint64_t now_us)
{
    int64_t ids[KV_EXPIRED_LEASES_MAX];
    size_t expired_count = 0;
    size_t count = 0;
    bool is_repeated = false;
    keyspace->due_us = UINT64_MAX;
    for (size_t i = 0; i < count_leases(keyspace); i++) {
        struct lease lease = leases_of(keyspace)[i];
        if (lease.ttl_s < 0) {
            continue;
        }
        if (may_revoke && lease.deadline_us <= now_us && expired_count < NK_COUNT_OF(ids)) {
            is_repeated |= lease.deadline_us == 0;
            lease.deadline_us = 0;
            ids[expired_count++] = lease.id;
        }
        keyspace->due_us = nk_min_u64(keyspace->due_us, lease.deadline_us);
        leases_of(keyspace)[count++] = lease;
    }
    keyspace->leases.size = count * sizeof(struct lease);
    if (keyspace->leases.size < keyspace->leases.capacity / 4) {
        struct nk_buf smaller = {0};
        nk_buf_append(&smaller, nk_buf_bytes(&keyspace->leases));
        nk_buf_deinit(&keyspace->leases);
        keyspace->leases = smaller;
    }
    if (expired_count > 0) {
        keyspace->has_backlog = is_repeated || expired_count == NK_COUNT_OF(ids);
        propose_expiration(replica, keyspace, ids, expired_count);
    }
}

/* Does the work that is due, and adds the table to the totals. Returns whether the table needs
 * further checks. Each keyspace has one expiration in progress, so it cannot delay the others. */
static bool check_table(struct replica *replica, struct lease_table *table)
{
    struct lease_tables *tables = replica->host->lease_tables;
    uint64_t now_us = host_now_us(replica->host);
    bool is_available = accepts_renewals(replica, now_us);
    bool ends_outage = is_available && now_us - table->available_us > OUTAGE_US;
    table->available_us = is_available ? now_us : table->available_us;
    bool is_loaded = table->is_loaded;
    bool has_leases = false;
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = next_keyspace(&table->keyspaces, &at)) != NULL;) {
        if (ends_outage) {
            restart_ttls(keyspace, now_us);
        }
        if (keyspace->due_us <= now_us) {
            bool may_revoke = is_available && !keyspace->state.is_deleting &&
                              expiration_may_propose(replica) &&
                              replica_applied(replica).index >= keyspace->expiration_index;
            expire_leases(replica, keyspace, may_revoke, now_us);
        }
        is_loaded &= keyspace->is_loaded;
        has_leases |= count_leases(keyspace) > 0;
        tables->bytes += sizeof *keyspace + keyspace->leases.capacity;
        tables->keyspace_count++;
    }
    if (!is_loaded && table->load == NULL && !replica->host->stopping) {
        start_load(replica);
    }
    return has_leases || !is_loaded;
}

uint64_t lease_tables_tick(struct host *host)
{
    struct lease_tables *tables = host->lease_tables;
    if (host->tick_us < tables->due_us) {
        return UINT64_MAX;
    }
    *tables = (struct lease_tables){.due_us = UINT64_MAX};
    WORK_QUEUE_FOR_EACH (replica, host, WORK_LEASES) {
        lease_table_schedule(replica);
        apply_handover(replica);
        struct replica_leases *state = &replica->leases;
        if ((state->table != NULL && check_table(replica, state->table)) ||
            state->handover != NULL) {
            tables->due_us = nk_min_u64(tables->due_us, host->tick_us + INTERVAL_US);
        }
        work_queue_set(replica, WORK_LEASES, state->table != NULL || state->handover != NULL);
    }
    tables->fits = lsm_engine_lend_cache(host->engine, tables->bytes);
    nk_gauge_set(&host->metrics.lease_bytes, (int64_t)tables->bytes);
    return UINT64_MAX;
}

uint64_t lease_tables_next_us(const struct host *host)
{
    return host->lease_tables->due_us;
}

void lease_tables_open(struct host *host)
{
    host->lease_tables = nk_alloc(sizeof *host->lease_tables);
    *host->lease_tables = (struct lease_tables){.due_us = UINT64_MAX, .fits = true};
}

void lease_tables_close(struct host *host)
{
    nk_free(host->lease_tables);
    host->lease_tables = NULL;
}
