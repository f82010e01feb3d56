#include "tests/unit/gateway/health/reports.h"

#include <criterion/criterion.h>

#include "common/service/version.h"
#include "proto/binary.h"
#include "proto/frame.h"

#define FIRST_STORE ((uint64_t)100)
#define GROUPS      (REPORTS_SHARDS + 1)

void reports_init(struct reports *reports, size_t store_count, uint64_t replication_factor,
                  const char *group, const char *system_group)
{
    struct nk_config config;
    nk_config_defaults(&config);
    *reports = (struct reports){
        .registry = {.cluster_id = {1},
                     .version = {.index = 1},
                     .cluster_version = nk_version_current(),
                     .settings = nk_cluster_settings_of(&config)},
        .term = 3,
        .last_index = 1000,
    };
    reports->registry.settings.total_shards = REPORTS_SHARDS;
    reports->registry.settings.replication_factor = replication_factor;
    for (size_t i = 0; i < store_count; i++) {
        const char node_id[] = {'n', (char)('1' + i), '\0'};
        cr_assert_eq(nk_cluster_registry_join(&reports->registry, FIRST_STORE + i, node_id), NK_OK);
    }
    for (size_t i = 0; i < GROUPS; i++) {
        reports->groups[i] = i < REPORTS_SHARDS ? group : system_group;
    }
}

void reports_deinit(struct reports *reports)
{
    nk_cluster_registry_deinit(&reports->registry);
}

static uint32_t flags_of(char role)
{
    return (role == 'V' || role == 'O' ? NK_REPORTED_FLAG(OLD_VOTER) : 0) |
           (role == 'V' || role == 'N' ? NK_REPORTED_FLAG(NEW_VOTER) : 0) |
           (role == 'L' ? NK_REPORTED_FLAG(LEARNER) : 0);
}

static void add_group(const struct reports *reports, uint32_t shard,
                      Norikv__Internal__V1__ReplicationReport *report)
{
    uint32_t count = 0;
    for (uint32_t i = 0; reports->groups[shard][i] != '\0'; i++) {
        if (reports->groups[shard][i] != '-') {
            report->member_lag[report->n_member_lag++] = reports->stores[i].lag;
            report->member[report->n_member++] =
                i * NK_REPORTED_FLAG(LIMIT) + flags_of(reports->groups[shard][i]) +
                (reports->stores[i].detached ? 0 : NK_REPORTED_FLAG(REPLICATING));
            count++;
        }
    }
    report->shard[report->n_shard++] = shard;
    report->term[report->n_term++] = reports->term;
    report->last_index[report->n_last_index++] = reports->last_index;
    report->member_count[report->n_member_count++] = count;
}

void reports_pack(const struct reports *reports, size_t store, uint64_t request_sent_us,
                  struct nk_buf *out)
{
    Norikv__Internal__V1__ReplicationReport report = NORIKV__INTERNAL__V1__REPLICATION_REPORT__INIT;
    report.request_sent_us = request_sent_us;
    report.store = FIRST_STORE + store;
    report.conditions = reports->stores[store].conditions;
    report.disk_reclaiming = reports->stores[store].disk_reclaiming;
    report.corrupt_shards = (uint32_t[]){0};
    report.problems = nk_binary_of(reports->stores[store].problems);
    report.n_corrupt_shards = reports->stores[store].shard0_corrupt;
    report.stores = (uint64_t[REPORTS_STORES_MAX]){0};
    report.link_store = (uint64_t[REPORTS_STORES_MAX]){0};
    report.link_age_us = (uint64_t[REPORTS_STORES_MAX]){0};
    report.link_delay_us = (uint64_t[REPORTS_STORES_MAX]){0};
    report.shard = (uint32_t[GROUPS]){0};
    report.term = (uint64_t[GROUPS]){0};
    report.last_index = (uint64_t[GROUPS]){0};
    report.member_count = (uint32_t[GROUPS]){0};
    report.member = (uint32_t[GROUPS * REPORTS_STORES_MAX]){0};
    report.member_lag = (uint64_t[GROUPS * REPORTS_STORES_MAX]){0};
    for (size_t i = 0; i < REPORTS_STORES_MAX; i++) {
        report.stores[report.n_stores++] = FIRST_STORE + i;
        if (i != store && !reports->link_down[store][i]) {
            report.link_store[report.n_link_store++] = FIRST_STORE + i;
            report.link_age_us[report.n_link_age_us++] = reports->probe_age_us;
            report.n_link_delay_us++;
        }
    }
    report.shards_hash = reports->shards_hash;
    report.shards_unchanged = reports->shards_unchanged;
    for (uint32_t shard = 0; shard < GROUPS && !reports->shards_unchanged; shard++) {
        if (reports->leaders[shard] == (int)store) {
            add_group(reports, shard, &report);
        }
    }
    struct nk_buf registry = {0};
    nk_cluster_registry_encode(&reports->registry, NK_REGISTRY_SUMMARY, &registry);
    report.registry = (ProtobufCBinaryData){registry.size, registry.data};
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.report = &report;
    positions.disk_free_bytes = reports->stores[store].disk_free_bytes;
    nk_pack(&positions.base, out);
    nk_buf_deinit(&registry);
}

void reports_deliver(const struct reports *reports, struct nk_health_reports *received,
                     uint64_t now_us)
{
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        if (reports->stores[i].silent) {
            continue;
        }
        struct nk_buf packed = {0};
        reports_pack(reports, i, now_us, &packed);
        Norikv__Internal__V1__ShardPositions *positions =
            norikv__internal__v1__shard_positions__unpack(NULL, packed.size, packed.data);
        cr_assert(nk_health_reports_add(received, reports->registry.stores[i].node_id,
                                        positions->report, now_us));
        norikv__internal__v1__shard_positions__free_unpacked(positions, NULL);
        nk_buf_deinit(&packed);
    }
}
