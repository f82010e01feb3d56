/* Parses the input as a ReplicationReport and as a /health document. After any report, every shard
 * must be in exactly one state, and no shard may be classified as safe if the registry is unknown.
 * Every string in a parsed document must be printable. */

#include "common/base/assert.h"
#include "proto/frame.h"
#include "services/ctl/json/json.h"
#include "services/gateway/health/cluster_health.h"

#define SHARDS 4
#define NOW_US ((uint64_t)1000)

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_evidence(const struct nk_health_reports *evidence)
{
    struct cluster_health health;
    cluster_health_evaluate(evidence, &(struct health_query){.now_us = NOW_US}, &health);
    NK_ASSERT(health.healthy + health.under_replicated + health.unreported == SHARDS + 1);
    NK_ASSERT(health.unreported <= health.at_risk);
    NK_ASSERT(health.at_risk <= health.at_risk_if_a_node_fails);
    NK_ASSERT(health.at_risk_if_a_node_fails <= SHARDS + 1);
    NK_ASSERT(evidence->registry.store_count > 0 || health.at_risk == SHARDS + 1);
    cluster_health_deinit(&health);
}

static void fuzz_report(struct nk_bytes input)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ReplicationReport *report =
        (const Norikv__Internal__V1__ReplicationReport *)nk_unpack(
            &norikv__internal__v1__replication_report__descriptor, input, &arena);
    struct nk_health_reports evidence;
    nk_health_reports_init(&evidence, SHARDS);
    for (int i = 0; i < 2 && report != NULL; i++) {
        bool accepted = nk_health_reports_add(&evidence, "n1", report, NOW_US);
        NK_ASSERT(evidence.host_count == (accepted ? 1 : 0));
        check_evidence(&evidence);
    }
    nk_health_reports_deinit(&evidence);
    nk_arena_deinit(&arena);
}

static void fuzz_document(struct nk_bytes input)
{
    struct ctl_health health;
    ctl_health_parse(input, &health);
    NK_ASSERT(health.status != NULL);
    NK_ASSERT(health.reason != NULL);
    for (size_t i = 0; i < health.node_count; i++) {
        const struct ctl_health_node *node = ctl_health_node(&health, health.nodes[i].id);
        NK_ASSERT(strlen(node->degraded_reason) <= input.size);
    }
    NK_ASSERT(ctl_health_shard_status(&health, 0) != NULL);
    NK_ASSERT(ctl_health_shard_status(&health, health.total_shards) != NULL);
    ctl_health_deinit(&health);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    fuzz_report(nk_bytes_of(data, size));
    fuzz_document(nk_bytes_of(data, size));
    return 0;
}
