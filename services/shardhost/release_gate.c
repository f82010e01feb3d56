/* Delays the start of a shardhost whose cluster version needs a migration, or is unknown because
 * the registry file is missing or corrupt.
 *
 * A node cannot tell a full stop from a rolling upgrade that skips a release. The gate therefore
 * registers with gossip without opening the store, and waits until each process that gossip
 * remembers has either reported its release or failed. If one of them is too old, the process exits
 * and the store is unchanged. Otherwise, the gate starts the shardhost and forwards to it.
 *
 * An old peer may still appear later. The shardhost then exits as well, and the earlier release can
 * read the store, because the cluster has been read-only (membership/cluster_version.h). */

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/registry/registry_file.h"
#include "common/service/version.h"
#include "common/view/gossip_client.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/store/identity.h"

struct release_gate {
    const struct nk_service_context *context;

    /* The shardhost, or NULL if it has not started. */
    void *role;

    /* NULL unless the gate is waiting. */
    struct nk_gossip_client *gossip_client;

    /* The gate's own bus, whose metrics are not published. It outlives the wait, because it may be
     * saving its state. Both are NULL if the gate has never waited. */
    struct nk_bus *bus;
    struct nk_registry *metrics;

    /* The error with which the process must exit instead of starting the shardhost. */
    enum nk_err fault;
    char reason[1024];
};

static void close_gate(void **ctx)
{
    struct release_gate *gate = *ctx;
    if (gate == NULL) {
        return;
    }
    shardhost_role_ops.deinit(&gate->role);
    nk_gossip_client_close(&gate->gossip_client);
    nk_bus_close(&gate->bus);
    if (gate->metrics != NULL) {
        nk_registry_close(&gate->metrics);
    }
    nk_free(gate);
    *ctx = NULL;
}

static enum nk_err start_waiting(struct release_gate *gate, const struct identity *identity,
                                 uint32_t cluster_version, struct nk_text *reason)
{
    nk_registry_open(&gate->metrics);
    struct nk_service_context context = *gate->context;
    context.metrics = gate->metrics;
    enum nk_err err = nk_bus_open(&context, shardhost_role_ops.name, &gate->bus, reason);
    if (err != NK_OK) {
        return err;
    }
    struct nk_cluster_member self = shardhost_member(&context, identity);
    self.cluster_version = cluster_version;
    nk_gossip_client_open(nk_bus_context(gate->bus), &self, &gate->gossip_client);
    nk_log_info(
        &context.env->log, "shardhost",
        "data_dir may predate the previous release; checking the releases of the other nodes",
        NK_LOG_TEXT("previous_release", nk_version_oldest_text()));
    return NK_OK;
}

static enum nk_err open_gate(const struct nk_service_context *context, void **out_role,
                             struct nk_text *reason)
{
    struct release_gate *gate = nk_alloc_zero(1, sizeof *gate);
    gate->context = context;
    *out_role = gate;

    /* The shardhost handles an identity that cannot be read. */
    struct nk_text ignored;
    nk_text_init(&ignored, gate->reason, sizeof gate->reason);
    struct nk_cluster_registry registry = {0};
    struct identity identity;
    enum nk_err err = nk_registry_file_read(&context->env->fs, &registry);
    bool must_wait = err != NK_FORMAT_TOO_NEW && registry.cluster_version < nk_version_oldest() &&
                     identity_read(context, &identity, &ignored) == NK_OK &&
                     identity_has_cluster(&identity);
    err = must_wait ? start_waiting(gate, &identity, registry.cluster_version, reason)
                    : shardhost_role_ops.init(context, &gate->role, reason);
    nk_cluster_registry_deinit(&registry);
    if (err != NK_OK) {
        close_gate(out_role);
    }
    return err;
}

/* Returns whether the view shows the release of every process that may be running, or shows that
 * this node has only missed an advance of the cluster version. */
static bool knows_all_releases(const struct release_gate *gate)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(gate->gossip_client);
    if (nk_cluster_version(cluster) >= nk_version_oldest()) {
        return true;
    }
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->version == NK_VERSION_UNKNOWN && member->state != NK_MEMBER_FAILED) {
            return false;
        }
    }
    return nk_cluster_member_count(cluster) > 0;
}

static uint64_t tick_gate(void *ctx)
{
    struct release_gate *gate = ctx;
    uint64_t next_us = UINT64_MAX;
    if (gate->gossip_client != NULL) {
        struct nk_text reason;
        nk_text_init(&reason, gate->reason, sizeof gate->reason);
        next_us = nk_gossip_client_tick(gate->gossip_client);
        gate->fault = nk_gossip_client_check_version(gate->gossip_client, &reason);
        if (gate->fault == NK_OK && knows_all_releases(gate)) {
            nk_gossip_client_close(&gate->gossip_client);

            /* Replaying the log can take longer than the liveness check permits. */
            nk_health_clear_heartbeat(gate->context->health);
            gate->fault = shardhost_role_ops.init(gate->context, &gate->role, &reason);
        }
    }
    return gate->role != NULL ? shardhost_role_ops.tick(gate->role) : next_us;
}

static void receive_at_gate(void *ctx, nk_peer from, struct nk_bytes frame)
{
    struct release_gate *gate = ctx;
    enum nk_frame_type type;
    struct nk_bytes message;
    if (gate->role != NULL) {
        shardhost_role_ops.receive(gate->role, from, frame);
    } else if (gate->gossip_client != NULL &&
               nk_bus_accept(gate->bus, from, frame, &type, &message) == NK_OK) {
        (void)nk_gossip_client_receive(gate->gossip_client, from, type, message);
    }
}

static void stop_gate(void *ctx)
{
    struct release_gate *gate = ctx;
    nk_gossip_client_close(&gate->gossip_client);
    if (gate->role != NULL) {
        shardhost_role_ops.stop(gate->role);
    }
}

static bool gate_has_stopped(void *ctx)
{
    const struct release_gate *gate = ctx;
    return gate->role == NULL || shardhost_role_ops.stopped(gate->role);
}

static enum nk_err gate_fault(void *ctx, struct nk_text *reason)
{
    const struct release_gate *gate = ctx;
    if (gate->role != NULL) {
        return shardhost_role_ops.fault(gate->role, reason);
    }
    if (gate->fault != NK_OK) {
        nk_text_add(reason, gate->reason);
    }
    return gate->fault;
}

const struct nk_role_ops shardhost_gated_role_ops = {
    .name = "shardhost",
    .init = open_gate,
    .receive = receive_at_gate,
    .tick = tick_gate,
    .stop = stop_gate,
    .stopped = gate_has_stopped,
    .deinit = close_gate,
    .fault = gate_fault,
};
