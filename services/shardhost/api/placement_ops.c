#include "services/shardhost/api/placement_ops.h"

#include "common/base/alloc.h"
#include "common/service/version.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/membership.h"

/* ---- Changes of the registry ---- */

/* Decodes a request into the host's shared arena. Responds and returns NULL if the request is
 * malformed or this host cannot change the registry now. */
static const void *begin_change(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request,
                                const ProtobufCMessageDescriptor *type)
{
    nk_arena_reset(&host->decode);
    const void *message = nk_unpack(type, nk_bytes_of_binary(request->request), &host->decode);
    if (message == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "failed to decode the request", NULL);
    } else if (!registry_leader_confirm(host, request->token) ||
               registry_leader_check_current(host) != NK_OK) {
        replies_not_leader(host->replies, caller, registry_leader_node(host));
        return NULL;
    }
    return message;
}

static struct nk_cluster_registry copy_registry(const struct host *host)
{
    struct nk_cluster_registry copy;
    nk_cluster_registry_copy(membership_registry(host), &copy);
    return copy;
}

/* Proposes and releases `next`, and makes the caller retry on this node. */
static void propose_change(struct host *host, struct caller caller,
                           struct nk_cluster_registry *next)
{
    registry_leader_propose(host, next);
    replies_not_leader(host->replies, caller, host->config->node_id);
}

static bool was_removed(const struct nk_cluster_registry *registry, const char *node_id)
{
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        if (record->state == NK_STORE_REMOVED && strcmp(record->node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* A node that is down counts as a remaining node, because it may return. Until it does, the plan
 * reports the decommission as blocked. */
static bool enough_nodes_remain(const struct nk_cluster_registry *registry, size_t position)
{
    struct planner_node *nodes = nk_cluster_registry_planner_nodes(registry);
    struct planner_cluster cluster = {.nodes = nodes, .node_count = registry->store_count};
    cluster.settings.replication_factor = (uint32_t)registry->settings.replication_factor;
    bool enough = planner_can_decommission(&cluster, (uint16_t)position);
    nk_free(nodes);
    return enough;
}

void placement_ops_decommission(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request)
{
    const Norikv__V1__DecommissionNodeRequest *message =
        begin_change(host, caller, request, &norikv__v1__decommission_node_request__descriptor);
    if (message == NULL) {
        return;
    }
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_store_record *record =
        nk_cluster_registry_find_node(registry, message->node_id);
    enum nk_store_state state = message->cancel ? NK_STORE_ACTIVE : NK_STORE_DECOMMISSIONING;
    Norikv__V1__DecommissionNodeResponse response = NORIKV__V1__DECOMMISSION_NODE_RESPONSE__INIT;
    response.registry_index = registry->version.index;
    response.removed = record == NULL && was_removed(registry, message->node_id);
    if (record == NULL && !response.removed) {
        replies_add(host->replies, caller, NK_CONFLICT, "the cluster has no node with that ID",
                    NULL);
    } else if (record == NULL && message->cancel) {
        replies_add(host->replies, caller, NK_CONFLICT, "the node has already been removed", NULL);
    } else if (record == NULL || record->state == state) {
        replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    } else if (!message->cancel &&
               !enough_nodes_remain(registry, (size_t)(record - registry->stores))) {
        replies_add(host->replies, caller, NK_CONFLICT,
                    "the remaining nodes cannot satisfy the replication factor; add a node or "
                    "lower the replication factor first",
                    NULL);
    } else {
        struct nk_cluster_registry next = copy_registry(host);
        next.stores[record - registry->stores].state = state;
        propose_change(host, caller, &next);
    }
}

void placement_ops_set_replication_factor(struct host *host, struct caller caller,
                                          const Norikv__Internal__V1__ShardRequest *request)
{
    const Norikv__V1__SetReplicationFactorRequest *message = begin_change(
        host, caller, request, &norikv__v1__set_replication_factor_request__descriptor);
    if (message == NULL) {
        return;
    }
    const struct nk_cluster_registry *registry = membership_registry(host);
    uint32_t factor = message->replication_factor;
    if (factor == 0 || factor > NK_REPLICAS_MAX) {
        replies_add(host->replies, caller, NK_INVALID, "the replication factor must be from 1 to 7",
                    NULL);
    } else if (factor == registry->settings.replication_factor) {
        Norikv__V1__SetReplicationFactorResponse response =
            NORIKV__V1__SET_REPLICATION_FACTOR_RESPONSE__INIT;
        response.registry_index = registry->version.index;
        replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    } else if (nk_cluster_registry_count(registry, NK_STORE_DECOMMISSIONING) > 0 &&
               nk_cluster_registry_count(registry, NK_STORE_ACTIVE) < factor) {
        replies_add(host->replies, caller, NK_CONFLICT,
                    "a decommission is in progress, and the remaining nodes cannot satisfy this "
                    "replication factor; add a node or cancel the decommission first",
                    NULL);
    } else {
        struct nk_cluster_registry next = copy_registry(host);
        nk_cluster_registry_set_replication_factor(&next, factor);
        propose_change(host, caller, &next);
    }
}

void placement_ops_set_idempotency_ttl(struct host *host, struct caller caller,
                                       const Norikv__Internal__V1__ShardRequest *request)
{
    const Norikv__V1__SetIdempotencyTtlRequest *message =
        begin_change(host, caller, request, &norikv__v1__set_idempotency_ttl_request__descriptor);
    if (message == NULL) {
        return;
    }
    uint64_t ttl_ms = message->idempotency_ttl_ms;
    if (ttl_ms == 0 || ttl_ms > NK_IDEMPOTENCY_TTL_MS_MAX) {
        replies_add(host->replies, caller, NK_INVALID,
                    "the idempotency TTL must be from 1 millisecond to 366 days", NULL);
    } else if (ttl_ms == membership_registry(host)->settings.idempotency_ttl_ms) {
        replies_add(host->replies, caller, NK_OK, NULL, NULL);
    } else {
        struct nk_cluster_registry next = copy_registry(host);
        next.settings.idempotency_ttl_ms = ttl_ms;
        propose_change(host, caller, &next);
    }
}

void placement_ops_pause(struct host *host, struct caller caller,
                         const Norikv__Internal__V1__ShardRequest *request)
{
    const Norikv__V1__PausePlacementRequest *message =
        begin_change(host, caller, request, &norikv__v1__pause_placement_request__descriptor);
    if (message == NULL) {
        return;
    }
    if (message->until_ms == membership_registry(host)->paused_until_ms) {
        replies_add(host->replies, caller, NK_OK, NULL, NULL);
    } else if (message->until_ms != 0 && message->until_ms <= nk_wall_ms(&host->env->clock)) {
        replies_add(host->replies, caller, NK_INVALID,
                    "the end of the pause has already passed; check the client's clock", NULL);
    } else {
        struct nk_cluster_registry next = copy_registry(host);
        next.paused_until_ms = message->until_ms;
        propose_change(host, caller, &next);
    }
}

/* The hold and the version are part of the same registry, so the version cannot advance after a
 * hold has been acknowledged. A release raises the version in the same change, so that its response
 * shows whether the upgrade is final. */
static void set_version_held(struct host *host, struct caller caller, bool held)
{
    const struct nk_cluster_registry *registry = membership_registry(host);
    if (registry->version_held != held) {
        struct nk_cluster_registry next = copy_registry(host);
        next.version_held = held;
        (void)registry_leader_raise_version(host, &next);
        propose_change(host, caller, &next);
        return;
    }
    char version[16];
    struct nk_text text;
    nk_text_init(&text, version, sizeof version);
    nk_version_format(&text, registry->cluster_version);
    Norikv__V1__ClusterVersion response = NORIKV__V1__CLUSTER_VERSION__INIT;
    response.version = version;
    response.held = held;
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
}

void placement_ops_hold_version(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request)
{
    if (begin_change(host, caller, request,
                     &norikv__v1__hold_cluster_version_request__descriptor) != NULL) {
        set_version_held(host, caller, true);
    }
}

void placement_ops_release_version(struct host *host, struct caller caller,
                                   const Norikv__Internal__V1__ShardRequest *request)
{
    /* The change may depend on a snapshot that the hold prevents. */
    host->release_requested = true;
    if (begin_change(host, caller, request,
                     &norikv__v1__release_cluster_version_request__descriptor) != NULL) {
        set_version_held(host, caller, false);
    }
}

/* ---- Steps ---- */

static void execute_step(struct host *host, const Norikv__Internal__V1__PlacementStep *step)
{
    struct replica *replica = step->shard < host->shard_count ? host->by_shard[step->shard] : NULL;
    if (replica != NULL && replica->is_leader &&
        step->configuration_id ==
            group_plan_configuration_id(raft_current_configuration(replica->raft))) {
        replica_move_advance(replica,
                             (struct replica_move){.from = step->from_store, .to = step->to_store});
    }
}

static bool has_registry_of(const struct host *host,
                            const Norikv__Internal__V1__PlacementSteps *steps)
{
    struct nk_registry_version version = {steps->registry_recovery, steps->registry_index};
    return membership_registry(host) != NULL &&
           nk_registry_version_compare(version, membership_version(host)) == 0;
}

void placement_ops_execute_steps(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__PlacementSteps *steps =
        (const Norikv__Internal__V1__PlacementSteps *)nk_unpack(
            &norikv__internal__v1__placement_steps__descriptor,
            nk_bytes_of_binary(request->request), &arena);
    if (steps == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "malformed PlacementSteps", NULL);
    } else if (host->stopping || !has_registry_of(host, steps)) {
        replies_add(host->replies, caller, NK_CONFLICT, "the plan is out of date", NULL);
    } else {
        for (size_t i = 0; i < steps->n_steps; i++) {
            execute_step(host, steps->steps[i]);
        }
        replies_add(host->replies, caller, NK_OK, NULL, NULL);
    }
    nk_arena_deinit(&arena);
}
