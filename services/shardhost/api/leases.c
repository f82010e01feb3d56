/* A renewal requires the same proof of leadership as a read, because every later leader then
 * starts the TTL after the renewal was sent. Unlike a read, it does not wait for the committed
 * entries to be applied, because a slow command of another keyspace would delay it. No client can
 * have seen the effects of those entries yet, since only the leader serves keyspaces. */

#include "services/shardhost/api/leases.h"

#include <stdlib.h>

#include "services/shardhost/api/read.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/replica/write_response.h"

/* Finds the keyspace of a request, or sets *out_keyspace to NULL if it does not exist. Returns
 * false if the request has been rejected, or waits for the table. */
static bool find_keyspace(const struct request *request, const struct lease_keyspace **out_keyspace)
{
    struct replica *replica = request->replica;
    *out_keyspace = NULL;
    if (!replica->is_leader) {
        replies_not_leader(replica->host->replies, request->caller, replica_leader_node(replica));
        return false;
    }
    if (!read_ensure_open(request)) {
        return false;
    }
    if (lease_table_find(replica, request_tenant(request), out_keyspace) == NK_WOULD_BLOCK) {
        replica_await_leader(request);
        return false;
    }
    return true;
}

/* ---- Writes ---- */

/* `lease` is NULL if the lease does not exist. */
static void respond_to_renewal(const struct request *renewal, const struct lease_keyspace *keyspace,
                               const struct lease *lease)
{
    Norikv__Internal__V1__KeyspaceLease renewed = NORIKV__INTERNAL__V1__KEYSPACE_LEASE__INIT;
    response_message response = NORIKV__INTERNAL__V1__KEYSPACE_RESPONSE__INIT;
    response.revision = keyspace->state.revision;
    response.compacted_revision = keyspace->state.compacted_revision;
    response.bytes = keyspace->state.bytes;
    response.raft_term = renewal->replica->term;
    if (lease != NULL) {
        renewed.granted_ttl_s = lease->ttl_s;
        response.lease = &renewed;
    } else {
        response.error = NORIKV__INTERNAL__V1__KEYSPACE_ERROR__KEYSPACE_ERROR_LEASE_NOT_FOUND;
    }
    replies_add(renewal->replica->host->replies, renewal->caller, NK_OK, NULL, &response.base);
}

static void serve_renewal(struct request renewal)
{
    struct replica *replica = renewal.replica;
    renewal.is_memory_renewal = true;
    bool needs_quorum = read_wait_of(replica, NK_CONSISTENCY_LEASE, host_now_us(replica->host)) ==
                        READ_WAIT_READ_INDEX;
    const struct lease_keyspace *keyspace;
    if ((needs_quorum && !read_ensure_consistent(&renewal, NK_CONSISTENCY_LEASE)) ||
        !find_keyspace(&renewal, &keyspace)) {
        return;
    }
    keyspace =
        keyspace != NULL && keyspace->state.instance == renewal.outline.instance ? keyspace : NULL;
    struct lease *lease =
        keyspace != NULL ? lease_table_find_lease(keyspace, renewal.outline.renewed_lease) : NULL;
    raft_index applied = replica_applied(replica).index;
    if (lease != NULL && keyspace->state.deletion_phase != KEYSPACE_NOT_DELETING &&
        (lease->state != KV_LEASE_ACTIVE || lease->id == keyspace->state.revoked_lease)) {
        /* The renewal is not served again after each step of the deletion. */
        (void)replica_await_deletion(&renewal, keyspace->state.keyspace_id);
        return;
    }
    if (lease != NULL && (lease->state != KV_LEASE_ACTIVE || applied < keyspace->barrier_index)) {
        /* The lease is reported as missing only after its revocation has been applied, because the
         * next leader would otherwise restart its TTL if the entry were lost. */
        replica_await_applied(&renewal, nk_max_u64(keyspace->expiration_index, applied + 1));
        return;
    }
    if (lease != NULL) {
        lease_table_renew(replica, lease);
    }

    /* The state machine responds for a keyspace that has no data or is another instance. */
    if (keyspace == NULL) {
        renewal.is_memory_renewal = false;
        renewal.read_index_applied = false;
        write_serve(&renewal);
    } else {
        respond_to_renewal(&renewal, keyspace, lease);
    }
}

bool leases_intercept_write(const struct request *write)
{
    const struct lease_keyspace *keyspace;
    if (request_is_renewal(write)) {
        serve_renewal(*write);
    } else if (write->outline.command == KEYSPACE_COMMAND(GRANT_LEASE) &&
               lease_table_find(write->replica, request_tenant(write), &keyspace) == NK_OK &&
               lease_table_is_full(write->replica->host, keyspace)) {
        read_reject(write, NK_BUSY,
                    "OVERLOADED: the node has too many leases; raise memory.limit_bytes");
        return true;
    }
    return request_is_renewal(write);
}

/* ---- Queries ---- */

static int compare_by_deadline(const void *a, const void *b)
{
    const struct lease *left = a;
    const struct lease *right = b;
    if (left->deadline_us != right->deadline_us) {
        return left->deadline_us < right->deadline_us ? -1 : 1;
    }
    if (left->index != right->index) {
        return left->index < right->index ? -1 : 1;
    }
    return (left->id > right->id) - (left->id < right->id);
}

/* Appends the IDs of the keyspace's leases in the order of their deadlines. */
static void list_leases(const struct lease_keyspace *keyspace, struct nk_buf *out_ids)
{
    struct nk_buf copy = {0};
    nk_buf_append(&copy, nk_buf_bytes(&keyspace->leases));
    struct lease *leases = (struct lease *)copy.data;
    size_t count = copy.size / sizeof *leases;
    if (count > 0) {
        qsort(leases, count, sizeof *leases, compare_by_deadline);
    }
    for (size_t i = 0; i < count; i++) {
        if (lease_exists(&leases[i])) {
            nk_buf_append(out_ids, nk_bytes_of(&leases[i].id, sizeof leases[i].id));
        }
    }
    nk_buf_deinit(&copy);
}

void leases_respond_to_query(const struct request *read, struct kv_query *query)
{
    const Norikv__Internal__V1__KeyspaceRead *request = kv_query_request(query);
    response_message *response = kv_query_response(query);
    const struct lease_keyspace *keyspace = NULL;
    if ((response->lease != NULL || request->query_case == KEYSPACE_QUERY(LIST_LEASES)) &&
        !find_keyspace(read, &keyspace)) {
        return;
    }
    struct nk_buf ids = {0};
    if (keyspace != NULL && response->lease != NULL) {
        const struct lease *lease = lease_table_find_lease(keyspace, request->lease->id);
        uint64_t now_us = host_now_us(read->replica->host);
        if (lease != NULL && lease->deadline_us > now_us) {
            response->lease->remaining_ms = (lease->deadline_us - now_us) / NK_US_PER_MS;
        }
    } else if (keyspace != NULL) {
        list_leases(keyspace, &ids);
    }
    response->lease_ids = (int64_t *)ids.data;
    response->n_lease_ids = ids.size / sizeof *response->lease_ids;
    write_response_send_query(read, query);
    nk_buf_deinit(&ids);
}
