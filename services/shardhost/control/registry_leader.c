#include "services/shardhost/control/registry_leader.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/assert.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "common/service/schema.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/control/joins.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/control/registry_seed.h"
#include "services/shardhost/replica/read_index.h"
#include "services/shardhost/membership/cluster_version.h"

#define REVIEW_INTERVAL_US (50 * NK_US_PER_MS)
#define READ_RETRY_US_MIN  (200 * NK_US_PER_MS)
#define READ_RETRY_US_MAX  (2 * NK_US_PER_SEC)

static const char target[] = "shardhost.membership";
static const char registry_key[] = "registry";

/* The contents of the system shard at one log index. */
struct system_state {
    /* The applied index at which it was read, or 0 if nothing has been read. */
    raft_index index;

    /* The version of the registry key, or zero if the key does not exist. */
    struct lsm_sequence key_version;

    /* The version of the registry that is stored under the key. */
    struct nk_registry_version registry_version;

    /* Whether a certificate user has no issuer. It is read only below cluster version 0.13.0. */
    bool has_unbound_users;
};

struct system_read {
    struct nk_job job;
    struct replica *system;
    struct kv_reader reader;
    struct system_state state;
    struct nk_buf registry;
    bool reads_users;
    enum nk_err err;
};

struct registry_leader {
    struct system_state state;
    bool reading;

    /* The term and index of the most recently proposed change. No other change is proposed until
     * this change has been applied and read back. */
    raft_term proposed_term;
    raft_index proposed_index;

    /* The earliest times for the next read and for the next search for a change. */
    uint64_t read_due_us;
    uint32_t failed_reads;
    uint64_t review_due_us;

    struct removal_check replaced_check;
    struct removal_check decommission_check;
    struct removal_check removal_check;

    /* The most recently logged reason why the registry cannot be updated. It is used to suppress
     * duplicate log messages. */
    char logged_reason[192];
};

void registry_leader_open(struct host *host)
{
    host->registry_leader = nk_alloc_zero(1, sizeof *host->registry_leader);
}

void registry_leader_close(struct host *host)
{
    struct registry_leader *leader = host->registry_leader;
    if (leader == NULL) {
        return;
    }
    NK_ASSERT(!leader->reading);
    removal_check_deinit(&leader->replaced_check);
    removal_check_deinit(&leader->decommission_check);
    removal_check_deinit(&leader->removal_check);
    nk_free(leader);
    host->registry_leader = NULL;
}

static void log_blocked(struct host *host, const char *message, const char *reason)
{
    char *logged = host->registry_leader->logged_reason;
    if (strcmp(logged, reason) != 0) {
        struct nk_text text;
        nk_text_init(&text, logged, sizeof host->registry_leader->logged_reason);
        nk_text_add(&text, reason);
        nk_log_warn(&host->env->log, target, message, NK_LOG_TEXT("reason", reason));
    }
}

/* ---- Reading the system shard ---- */

/* Below cluster version 0.13.0, one key holds the whole user list. */
static enum nk_err read_users(struct system_read *read)
{
    struct kv_value found;
    struct nk_buf encoded = {0};
    enum nk_err err =
        kv_reader_get(&read->reader, nk_bytes_of_string(NK_USERS_KEY), &found, &encoded);
    if (err == NK_OK) {
        Norikv__Internal__V1__UserList *list =
            norikv__internal__v1__user_list__unpack(NULL, encoded.size, encoded.data);
        read->state.has_unbound_users = list == NULL || nk_user_list_has_unbound_users(list);
        norikv__internal__v1__user_list__free_unpacked(list, NULL);
    }
    nk_buf_deinit(&encoded);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static void read_registry_run(struct nk_job *job)
{
    struct system_read *read = NK_CONTAINER_OF(job, struct system_read, job);
    struct kv_value found;
    read->err =
        kv_reader_get(&read->reader, nk_bytes_of_string(registry_key), &found, &read->registry);
    if (read->err == NK_OK) {
        read->state.key_version = found.version;
    } else if (read->err == NK_NOT_FOUND) {
        read->err = NK_OK;
    }
    if (read->err == NK_OK && read->reads_users) {
        read->err = read_users(read);
    }
}

/* The version of a registry is the index of its log entry, which is not known when the entry is
 * proposed. It is therefore filled in here. */
static enum nk_err adopt_stored_registry(struct host *host, struct system_read *read)
{
    struct nk_cluster_registry registry;
    enum nk_err err =
        nk_cluster_registry_decode(nk_buf_bytes(&read->registry), NK_REGISTRY_COMPLETE, &registry);
    if (err == NK_OK) {
        registry.version.index = read->state.key_version.index;

        /* The registry from before a salvage has another cluster ID, and must be overwritten. */
        bool is_own =
            memcmp(registry.cluster_id, host->identity.cluster_id, NK_CLUSTER_ID_BYTES) == 0;
        read->state.registry_version = is_own ? registry.version : (struct nk_registry_version){0};
        if (nk_registry_version_compare(registry.version, membership_version(host)) != 0) {
            /* A store may have received replicas if its decommission was briefly canceled. */
            removal_check_deinit(&host->registry_leader->decommission_check);
        }
        membership_adopt(host, &registry);
    } else {
        log_blocked(host, "failed to decode the cluster registry", nk_err_name(err));
    }
    return err;
}

static void free_read(struct system_read *read)
{
    kv_reader_release(&read->reader);
    nk_buf_deinit(&read->registry);
    nk_free(read);
}

static void retry_read_later(struct host *host)
{
    struct registry_leader *leader = host->registry_leader;
    leader->read_due_us = host_now_us(host) +
                          nk_backoff(READ_RETRY_US_MIN, READ_RETRY_US_MAX, leader->failed_reads++);
}

static void read_registry_done(struct nk_job *job)
{
    struct system_read *read = NK_CONTAINER_OF(job, struct system_read, job);
    struct replica *system = read->system;
    struct host *host = system->host;
    struct registry_leader *leader = host->registry_leader;
    job_counter_end(&host->jobs);
    replica_unpin_tables(system);
    leader->reading = false;
    enum nk_err err = read->err;
    if (err != NK_OK && err != NK_BUSY) {
        replica_quarantine(system, err, "reading the cluster registry", lsm_last_fault(system->db));
    } else if (err == NK_OK && read->state.key_version.index != 0) {
        err = adopt_stored_registry(host, read);
    }
    if (err == NK_OK) {
        leader->state = read->state;
        leader->failed_reads = 0;
        leader->review_due_us = 0;
    } else {
        retry_read_later(host);
    }
    free_read(read);
}

static void start_read(struct replica *system, raft_index applied)
{
    struct host *host = system->host;
    struct system_read *read = nk_alloc_zero(1, sizeof *read);
    read->job = (struct nk_job){.run = read_registry_run, .done = read_registry_done};
    read->system = system;
    read->state.index = applied;
    const struct nk_cluster_registry *registry = membership_registry(host);
    read->reads_users =
        registry == NULL || !nk_schema_has(registry->cluster_version, NK_SCHEMA_ISSUERS);
    kv_reader_acquire(system->kv, &read->reader);
    if (nk_worker_submit(&host->env->worker, NK_LANE_READ, &read->job) != NK_OK) {
        free_read(read);
        retry_read_later(host);
        return;
    }
    job_counter_begin(&host->jobs);
    replica_pin_tables(system);
    host->registry_leader->reading = true;
}

/* Returns the system shard if this host is its established leader, and NULL otherwise. */
static struct replica *led_system_shard(const struct host *host, struct raft_status *out_status)
{
    struct replica *system = host->by_shard[host->total_shards];
    if (system == NULL || !system->is_leader || host->stopping) {
        return NULL;
    }
    raft_get_status(system->raft, host_now_us(host) / NK_US_PER_MS, out_status);
    return out_status->established ? system : NULL;
}

/* Returns whether the state that was read includes everything that is committed, and this host's
 * latest proposal. */
static bool state_is_current(const struct registry_leader *leader, const struct raft_status *status)
{
    return leader->state.index == status->commit &&
           (leader->proposed_term != status->term || leader->proposed_index <= status->commit);
}

/* ---- Changing the registry ---- */

void registry_leader_propose(struct host *host, struct nk_cluster_registry *registry)
{
    struct replica *system = host->by_shard[host->total_shards];
    struct registry_leader *leader = host->registry_leader;
    struct nk_buf value = {0};
    struct nk_buf request = {0};
    nk_cluster_registry_encode(registry, NK_REGISTRY_COMPLETE, &value);
    nk_cluster_registry_deinit(registry);
    Norikv__V1__Version expected = NORIKV__V1__VERSION__INIT;
    expected.term = leader->state.key_version.term;
    expected.index = leader->state.key_version.index;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = (ProtobufCBinaryData){strlen(registry_key), (uint8_t *)registry_key};
    put.value = (ProtobufCBinaryData){value.size, value.data};
    put.if_match = &expected;
    nk_pack(&put.base, &request);
    raft_index index;
    if (kv_request_check(system->kv, KV_OP_PUT, nk_buf_bytes(&request)) != NK_OK) {
        log_blocked(host, "cannot update the cluster registry", "it exceeds the value size limit");
    } else if (replica_propose_internal(system, KV_OP_PUT, nk_buf_bytes(&request), &index) ==
               NK_OK) {
        leader->proposed_term = system->term;
        leader->proposed_index = index;
    }
    nk_buf_deinit(&request);
    nk_buf_deinit(&value);
}

static void seed_registry(struct host *host)
{
    char memory[sizeof host->registry_leader->logged_reason];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_cluster_registry registry;
    if (registry_seed_build(host, &registry, &reason)) {
        registry_leader_propose(host, &registry);
    } else {
        log_blocked(host, "cannot create the cluster registry yet", memory);
    }
}

/* Adds the stores with pending join requests to the registry. A new store replaces a node's current
 * store only if the new store is running and the current store is not. */
static bool record_joins(struct host *host, struct nk_cluster_registry *registry)
{
    size_t count;
    const struct join_request *requests = joins_pending(host, &count);
    bool changed = false;
    for (size_t i = 0; i < count; i++) {
        const struct join_request *request = &requests[i];
        const struct nk_store_record *current =
            nk_cluster_registry_find_node(registry, request->node_id);
        bool running = request->store == host->identity.store ||
                       peers_is_reachable(host->peers, request->store);
        if (!running) {
            continue;
        }
        if (current == NULL || !membership_store_appears_alive(host, current->store)) {
            enum nk_err err = nk_cluster_registry_join(registry, request->store, request->node_id);
            if (err == NK_BUSY) {
                log_blocked(host, "cannot record a new store", "the cluster registry is full");
            }
            changed |= err == NK_OK;
        }
        changed |= nk_cluster_registry_set_zone(registry, request->store, request->zone);
    }
    return changed;
}

/* Marks the stores in the given state as removed once the leader of every shard has confirmed that
 * the shard is fully replicated without those stores. */
static bool retire_stores(struct host *host, struct nk_cluster_registry *registry,
                          enum nk_store_state state, struct removal_check *check)
{
    uint64_t stores[NK_STORES_MAX];
    size_t count = 0;
    for (size_t i = 0; i < registry->store_count; i++) {
        if (registry->stores[i].state == state) {
            stores[count++] = registry->stores[i].store;
        }
    }
    if (count == 0) {
        removal_check_deinit(check);
        return false;
    }
    uint32_t first;
    return removal_check_refresh(host, check, REMOVAL_CHECK_STORES_REPLACED, stores, count) &&
           removal_check_count_unconfirmed(check, &first) == 0 &&
           nk_cluster_registry_retire(registry, state) > 0;
}

static bool has_work(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    size_t requests;
    (void)joins_pending(host, &requests);
    return registry == NULL || requests > 0 ||
           (registry->cluster_version < nk_version_current() && !registry->version_held) ||
           nk_cluster_registry_count(registry, NK_STORE_REPLACED) > 0 ||
           nk_cluster_registry_count(registry, NK_STORE_DECOMMISSIONING) > 0;
}

/* Returns whether the registry of a recovery has yet to be written to the system shard. A recovery
 * sends its registry directly to the hosts, because the system shard may have no quorum. */
static bool state_predates_recovery(const struct host *host)
{
    return host->registry_leader->state.registry_version.recovery <
           membership_version(host).recovery;
}

bool registry_leader_raise_version(const struct host *host, struct nk_cluster_registry *registry)
{
    return cluster_version_raise(host, registry, host->registry_leader->state.has_unbound_users);
}

static void review_registry(struct replica *system)
{
    struct host *host = system->host;
    struct nk_cluster_registry registry;
    nk_cluster_registry_copy(membership_registry(host), &registry);
    struct registry_leader *leader = host->registry_leader;
    if (state_predates_recovery(host) || record_joins(host, &registry) ||
        retire_stores(host, &registry, NK_STORE_REPLACED, &leader->replaced_check) ||
        retire_stores(host, &registry, NK_STORE_DECOMMISSIONING, &leader->decommission_check) ||
        registry_leader_raise_version(host, &registry)) {
        registry_leader_propose(host, &registry);
    }
    nk_cluster_registry_deinit(&registry);
}

/* Returns whether the host's copy of the registry has the version that was read from the system
 * shard. The copy can be newer if this host has lost leadership but has not detected that yet. */
static bool copy_matches_state(const struct host *host)
{
    return nk_registry_version_compare(membership_version(host),
                                       host->registry_leader->state.registry_version) == 0;
}

uint64_t registry_leader_tick(struct host *host)
{
    struct registry_leader *leader = host->registry_leader;
    uint64_t now_us = host_now_us(host);
    struct raft_status status;
    struct replica *system = led_system_shard(host, &status);
    if (system == NULL || leader->reading) {
        return UINT64_MAX;
    }
    if (leader->state.index != status.applied) {
        if (now_us >= leader->read_due_us) {
            start_read(system, status.applied);
        }
        return leader->reading ? UINT64_MAX : leader->read_due_us;
    }
    bool needs_review = copy_matches_state(host) ? has_work(host) : state_predates_recovery(host);
    if (!state_is_current(leader, &status) || !needs_review) {
        return UINT64_MAX;
    }
    if (now_us >= leader->review_due_us) {
        leader->review_due_us = now_us + REVIEW_INTERVAL_US;
        if (membership_registry(host) == NULL) {
            seed_registry(host);
        } else {
            review_registry(system);
        }
    }
    return leader->review_due_us;
}

void registry_leader_receive_removal_check(
    struct host *host, const Norikv__Internal__V1__RemovalCheckResponse *response)
{
    removal_check_receive(&host->registry_leader->replaced_check, response);
    removal_check_receive(&host->registry_leader->decommission_check, response);
    removal_check_receive(&host->registry_leader->removal_check, response);
}

/* ---- Changes that an operator requests ---- */

const char *registry_leader_node(const struct host *host)
{
    const struct replica *system = host->by_shard[host->total_shards];
    const struct nk_cluster_shard *gossiped =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), host->total_shards);
    if (system != NULL && replica_is_participating(system)) {
        return replica_leader_node(system);
    }
    return gossiped != NULL ? gossiped->leader_node : "";
}

enum nk_err registry_leader_check_current(const struct host *host)
{
    struct raft_status status;
    if (led_system_shard(host, &status) == NULL) {
        return NK_NOT_LEADER;
    }
    return membership_registry(host) != NULL && status.confirmed &&
                   state_is_current(host->registry_leader, &status) && copy_matches_state(host)
               ? NK_OK
               : NK_WOULD_BLOCK;
}

bool registry_leader_confirm(const struct host *host, uint64_t token)
{
    struct raft_status status;
    const struct replica *system = led_system_shard(host, &status);
    return token == 0 || (system != NULL && replica_confirm_leadership(system, token, NULL));
}

/* ---- Removing a node ---- */

static void explain_replicas(const char *node_id, size_t shard_count, struct nk_text *reason)
{
    nk_text_printf(reason,
                   "%s is running and has replicas of %zu shards; stop it and wait until it is "
                   "listed as failed, or move the replicas to other nodes",
                   node_id, shard_count);
}

static void explain_quorum(const char *node_id, size_t shard_count, uint32_t first,
                           struct nk_text *reason)
{
    nk_text_printf(reason,
                   "%zu shards have no majority without %s (first: shard %" PRIu32
                   "); start that node, resolve the other problems that \"norikvctl status\" "
                   "reports, or see \"norikvctl recover --help\" if replicas are permanently lost",
                   shard_count, node_id, first);
}

/* Checks whether a node can be removed. Every shard must have a quorum without the node. A running
 * node must also have no replicas of data shards, because it exits once it has been removed. */
static enum nk_err check_removal(struct host *host, const char *node_id, bool alive,
                                 struct nk_text *reason)
{
    struct removal_check *check = &host->registry_leader->removal_check;
    uint32_t first = 0;
    size_t at_risk_count = removal_check_count_unconfirmed(check, &first);
    size_t replica_count = alive ? removal_check_count_memberships(check, host->total_shards) : 0;
    bool is_safe = at_risk_count == 0 && replica_count == 0;
    if (!is_safe && !removal_check_timed_out(host, check)) {
        return NK_WOULD_BLOCK;
    }
    removal_check_deinit(check);
    if (is_safe) {
        return NK_OK;
    }
    if (replica_count > 0) {
        explain_replicas(node_id, replica_count, reason);
    } else {
        explain_quorum(node_id, at_risk_count, first, reason);
    }
    return NK_CONFLICT;
}

enum nk_err registry_leader_remove_node(struct host *host, const char *node_id, bool alive,
                                        struct nk_text *reason)
{
    struct registry_leader *leader = host->registry_leader;
    const struct nk_cluster_registry *current = membership_registry(host);
    enum nk_err err = registry_leader_check_current(host);
    if (err != NK_OK) {
        return err;
    }
    uint64_t stores[NK_STORES_MAX];
    size_t count = 0;
    bool known = false;
    for (size_t i = 0; i < current->store_count; i++) {
        const struct nk_store_record *record = &current->stores[i];
        if (strcmp(record->node_id, node_id) == 0) {
            known = true;
            stores[count] = record->store;
            count += record->state != NK_STORE_REMOVED;
        }
    }
    uint64_t unjoined = alive || current->store_count == NK_STORES_MAX
                            ? 0
                            : joins_find_unjoined_store(host, node_id);
    if (unjoined != 0) {
        stores[count++] = unjoined;
    } else if (!known) {
        nk_text_add(reason, "the cluster has no node with that ID");
        return NK_CONFLICT;
    }
    if (count == 0) {
        return NK_OK;
    }
    const struct nk_store_record *in_service = nk_cluster_registry_find_node(current, node_id);
    if (in_service != NULL && in_service->state == NK_STORE_ACTIVE &&
        nk_cluster_registry_count(current, NK_STORE_ACTIVE) == 1) {
        nk_text_add(reason, "cannot remove the last active node of the cluster; add a node, or "
                            "cancel the decommission of another node");
        return NK_CONFLICT;
    }

    /* The caller looks up the node by its ID, which fails for a placeholder name. */
    alive |= in_service != NULL && membership_store_appears_alive(host, in_service->store);
    if (!removal_check_refresh(host, &leader->removal_check, REMOVAL_CHECK_STORES_NOT_NEEDED,
                               stores, count)) {
        return NK_WOULD_BLOCK;
    }
    err = check_removal(host, node_id, alive, reason);
    if (err != NK_OK) {
        return err;
    }
    struct nk_cluster_registry registry;
    nk_cluster_registry_copy(current, &registry);
    if (unjoined != 0) {
        err = nk_cluster_registry_add(&registry, unjoined, node_id, NK_STORE_REMOVED);
        NK_ASSERT(err == NK_OK);
    }
    (void)nk_cluster_registry_remove_node(&registry, node_id);
    registry_leader_propose(host, &registry);
    return NK_WOULD_BLOCK;
}
