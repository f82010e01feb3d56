#include "services/shardhost/control/joins.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"

/* A request is repeated quickly at first, because links to the peers are still being set up. */
#define INTERVAL_MIN_US (25 * NK_US_PER_MS)
#define INTERVAL_MAX_US (500 * NK_US_PER_MS)
#define EXPIRY_US       (4 * INTERVAL_MAX_US)
#define WARN_AFTER_US   (10 * NK_US_PER_SEC)

struct unjoined_store {
    uint64_t store;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint64_t reported_us;
};

struct joins {
    struct join_request *requests;
    size_t count;
    size_t capacity;

    /* The schedule of this store's own request. `attempts` is 0 while no request is needed. */
    uint64_t attempts;
    uint64_t send_due_us;
    uint64_t warn_due_us;

    /* The unjoined stores that peers have recently reported, and the time at which this host next
     * sends its own reports. */
    struct unjoined_store *unjoined;
    size_t unjoined_count;
    size_t unjoined_capacity;
    uint64_t report_due_us;
};

void joins_open(struct host *host)
{
    host->joins = nk_alloc_zero(1, sizeof *host->joins);
}

static void discard_request(struct joins *joins, size_t position)
{
    joins->requests[position] = joins->requests[--joins->count];
}

void joins_close(struct host *host)
{
    struct joins *joins = host->joins;
    if (joins == NULL) {
        return;
    }
    nk_free(joins->requests);
    nk_free(joins->unjoined);
    nk_free(joins);
    host->joins = NULL;
}

const struct join_request *joins_pending(const struct host *host, size_t *out_count)
{
    *out_count = host->joins->count;
    return host->joins->requests;
}

/* ---- Receiving ---- */

bool joins_receive(struct host *host, uint64_t store,
                   const Norikv__Internal__V1__JoinRequest *message)
{
    struct joins *joins = host->joins;
    struct join_request request = {.store = store, .received_us = host_now_us(host)};
    if (!nk_cluster_node_id_valid(message->node_id) || !nk_cluster_zone_valid(message->zone)) {
        return false;
    }
    (void)snprintf(request.node_id, sizeof request.node_id, "%s", message->node_id);
    (void)snprintf(request.zone, sizeof request.zone, "%s", message->zone);
    for (size_t i = 0; i < joins->count; i++) {
        if (joins->requests[i].store == store) {
            discard_request(joins, i);
            break;
        }
    }
    joins->requests = nk_grow(joins->requests, joins->count, &joins->capacity, sizeof request);
    joins->requests[joins->count++] = request;
    return true;
}

/* ---- Stores that failed before they had joined ---- */

static bool is_unjoined(const struct nk_cluster_registry *registry,
                        const struct nk_cluster_member *member)
{
    return member->store != 0 &&
           memcmp(member->cluster_id, registry->cluster_id, sizeof member->cluster_id) == 0 &&
           nk_cluster_registry_find(registry, member->store) == NULL;
}

static void report_unjoined_stores(struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; registry != NULL && i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->state != NK_MEMBER_ALIVE && is_unjoined(registry, member)) {
            Norikv__Internal__V1__StoreRecord record = NORIKV__INTERNAL__V1__STORE_RECORD__INIT;
            record.store = member->store;
            record.node_id = (char *)member->node_id;
            Norikv__Internal__V1__MembershipMessage message =
                NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
            message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_UNJOINED_STORE;
            message.unjoined_store = &record;
            peers_broadcast_membership(host->peers, &message);
        }
    }
}

/* Discards the expired reports, and the report about `store` if there is one. */
static void discard_reports(struct joins *joins, uint64_t store, uint64_t now_us)
{
    for (size_t i = joins->unjoined_count; i > 0; i--) {
        struct unjoined_store *report = &joins->unjoined[i - 1];
        if (report->store == store || now_us - report->reported_us >= EXPIRY_US) {
            *report = joins->unjoined[--joins->unjoined_count];
        }
    }
}

bool joins_receive_unjoined_store(struct host *host,
                                  const Norikv__Internal__V1__StoreRecord *message)
{
    struct joins *joins = host->joins;
    if (message->store == 0 || !nk_cluster_node_id_valid(message->node_id)) {
        return false;
    }
    discard_reports(joins, message->store, host_now_us(host));
    if (joins->unjoined_count < NK_MEMBERS_MAX) {
        joins->unjoined = nk_grow(joins->unjoined, joins->unjoined_count, &joins->unjoined_capacity,
                                  sizeof *joins->unjoined);
        struct unjoined_store *report = &joins->unjoined[joins->unjoined_count++];
        report->store = message->store;
        report->reported_us = host_now_us(host);
        (void)snprintf(report->node_id, sizeof report->node_id, "%s", message->node_id);
    }
    return true;
}

uint64_t joins_find_unjoined_store(const struct host *host, const char *node_id)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id, "shardhost");
    if (member != NULL && is_unjoined(registry, member)) {
        return member->store;
    }
    for (size_t i = 0; i < host->joins->unjoined_count; i++) {
        const struct unjoined_store *report = &host->joins->unjoined[i];
        if (strcmp(report->node_id, node_id) == 0 &&
            nk_cluster_registry_find(registry, report->store) == NULL) {
            return report->store;
        }
    }
    return 0;
}

/* ---- Sending ---- */

static void send_request(struct host *host)
{
    Norikv__Internal__V1__JoinRequest request = NORIKV__INTERNAL__V1__JOIN_REQUEST__INIT;
    request.node_id = (char *)host->config->node_id;
    request.zone = (char *)host->config->node.zone;
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_JOIN_REQUEST;
    message.join_request = &request;
    peers_broadcast_membership(host->peers, &message);
    (void)joins_receive(host, host->identity.store, &request);
}

static bool needs_to_join(const struct host *host)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    if (registry == NULL) {
        return identity_has_cluster(&host->identity);
    }
    const struct nk_store_record *record =
        nk_cluster_registry_find_node(registry, host->config->node_id);
    return (record == NULL || record->store != host->identity.store ||
            strcmp(record->zone, host->config->node.zone) != 0) &&
           nk_cluster_registry_state(registry, host->identity.store) != NK_STORE_REMOVED;
}

uint64_t joins_tick(struct host *host)
{
    struct joins *joins = host->joins;
    uint64_t now_us = host_now_us(host);
    for (size_t i = joins->count; i > 0; i--) {
        if (now_us - joins->requests[i - 1].received_us >= EXPIRY_US) {
            discard_request(joins, i - 1);
        }
    }
    if (now_us >= joins->report_due_us) {
        joins->report_due_us = now_us + INTERVAL_MAX_US;
        discard_reports(joins, 0, now_us);
        report_unjoined_stores(host);
    }
    if (!needs_to_join(host) || host->stopping) {
        joins->attempts = 0;
        return UINT64_MAX;
    }
    if (joins->attempts == 0) {
        joins->send_due_us = now_us;
        joins->warn_due_us = now_us + WARN_AFTER_US;
    }
    if (now_us >= joins->send_due_us) {
        send_request(host);
        joins->send_due_us =
            now_us + nk_backoff(INTERVAL_MIN_US, INTERVAL_MAX_US, joins->attempts++);
    }
    if (now_us >= joins->warn_due_us) {
        joins->warn_due_us = UINT64_MAX;
        nk_log_warn(&host->env->log, "shardhost.membership",
                    "waiting to join the cluster; the system shard needs a quorum, and its leader "
                    "must be reachable",
                    NK_LOG_NUMBER("unreachable_peers", peers_unreachable_count(host->peers)));
    }
    return joins->send_due_us;
}
