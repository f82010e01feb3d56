#include <criterion/criterion.h>

#include "services/admin/backup/pace.h"

TestSuite(admin_pace, .timeout = 30);

#define STEP_US     NK_US_PER_MS
#define CHUNK_BYTES (256 * NK_KIB)

/* A model of a cluster in which client latency rises while the backup rate exceeds the cluster's
 * spare capacity. */
struct model {
    struct pace pace;
    uint64_t now_us;

    /* Whether the nodes report latencies, and whether clients send a request in each step. */
    bool reports;
    bool has_clients;
    uint64_t baseline_us;

    /* The bytes per second that the cluster can copy without an effect on clients. */
    uint64_t spare_rate;
    uint64_t backlog_bytes;

    struct pace_node node;
    struct pace_report report;

    /* Whether the node rejects a request in each step, and whether the polls time out. */
    bool rejects;
    bool times_out;

    /* The latencies of the last run. */
    struct nk_latencies all;
};

static void model_init(struct model *model, uint64_t spare_rate)
{
    *model = (struct model){
        .reports = true, .has_clients = true, .baseline_us = 4000, .spare_rate = spare_rate};
    pace_init(&model->pace);
}

static void poll_node(struct model *model, bool is_baseline)
{
    if (model->times_out) {
        pace_add_timeout(&model->pace, model->now_us);
    } else if (model->reports) {
        pace_add_report(&model->pace, &model->node, &model->report, is_baseline, model->now_us);
        pace_set_oldest_measurement(&model->pace, model->node.measured_us);
    }
}

/* Tries to send one chunk per step. Returns the admitted rate in bytes per second. */
static uint64_t run(struct model *model, uint64_t seconds)
{
    uint64_t copied = 0;
    model->all = (struct nk_latencies){0};
    for (uint64_t i = 0; i < seconds * NK_US_PER_SEC / STEP_US; i++) {
        model->now_us += STEP_US;
        bool is_baseline;
        if (pace_end_interval(&model->pace, model->now_us, model->backlog_bytes == 0,
                              &is_baseline)) {
            poll_node(model, is_baseline);
        }
        model->report.rejected += model->rejects;
        if (model->backlog_bytes < 16 * CHUNK_BYTES &&
            pace_admit(&model->pace, CHUNK_BYTES, model->now_us) == 0) {
            copied += CHUNK_BYTES;
            model->backlog_bytes += CHUNK_BYTES;
        }
        model->backlog_bytes -=
            nk_min_u64(model->backlog_bytes, model->spare_rate * STEP_US / NK_US_PER_SEC);

        /* Beyond the spare capacity, the latency grows with the backlog. */
        uint64_t queued = model->backlog_bytes / CHUNK_BYTES;
        uint64_t latency_us = model->baseline_us + model->baseline_us * queued / 16;
        if (model->has_clients) {
            nk_latencies_add(&model->report.latencies, latency_us);
            nk_latencies_add(&model->all, latency_us);
        }
    }
    return copied / seconds;
}

Test(admin_pace, an_idle_cluster_is_not_limited)
{
    struct model model;
    model_init(&model, NK_GIB);
    model.has_clients = false;
    cr_expect_geq(run(&model, 2), 220 * NK_MIB);
}

Test(admin_pace, a_cluster_without_measurements_does_not_count_as_idle)
{
    struct model model;
    model_init(&model, NK_GIB);
    model.reports = false;
    cr_expect_leq(run(&model, 30), PACE_RATE_INITIAL);
    cr_expect_eq(model.pace.rate, PACE_RATE_INITIAL);
}

Test(admin_pace, the_rate_falls_when_the_latency_rises)
{
    struct model model;
    model_init(&model, 100 * NK_MIB);
    (void)run(&model, 20);
    uint64_t rate = model.pace.rate;
    cr_assert_geq(rate, 50 * NK_MIB);
    model.spare_rate = 5 * NK_MIB;
    (void)run(&model, 10);
    cr_expect_leq(model.pace.rate, rate / 4);
}

Test(admin_pace, an_overloaded_node_lowers_the_rate_although_no_request_completes)
{
    enum symptom { STALLS, REJECTS, TIMES_OUT, SYMPTOM_COUNT };
    for (enum symptom symptom = 0; symptom < SYMPTOM_COUNT; symptom++) {
        struct model model;
        model_init(&model, NK_GIB);
        model.has_clients = false;
        (void)run(&model, 2);
        model.report.pending = symptom == STALLS;
        model.rejects = symptom == REJECTS;
        model.times_out = symptom == TIMES_OUT;
        (void)run(&model, 10);
        cr_expect_leq(run(&model, 10), PACE_RATE_MIN, "symptom %d", symptom);

        model.report.pending = 0;
        model.rejects = false;
        model.times_out = false;
        (void)run(&model, 2);
        cr_expect_geq(run(&model, 2), 220 * NK_MIB, "symptom %d", symptom);
    }
}

Test(admin_pace, old_measurements_do_not_show_that_the_cluster_is_idle)
{
    struct model model;
    model_init(&model, NK_GIB);
    model.has_clients = false;
    (void)run(&model, 2);
    cr_expect(pace_is_idle(&model.pace, model.now_us));
    model.now_us += NK_US_PER_SEC;
    cr_expect_not(pace_is_idle(&model.pace, model.now_us));
    cr_expect_geq(run(&model, 1), 220 * NK_MIB);
}

Test(admin_pace, the_rate_follows_the_spare_capacity)
{
    static const uint64_t spare_rates[] = {100 * NK_MIB, 5 * NK_MIB, 40 * NK_MIB};
    struct model model;
    model_init(&model, 0);
    for (size_t i = 0; i < NK_COUNT_OF(spare_rates); i++) {
        model.spare_rate = spare_rates[i];
        (void)run(&model, 20);
        uint64_t rate = run(&model, 60);
        cr_expect_geq(rate, model.spare_rate / 2, "case %zu", i);
        cr_expect_leq(nk_latencies_percentile_us(&model.all, 90), model.baseline_us * 3 / 2,
                      "case %zu", i);
    }
}

Test(admin_pace, clients_that_appear_later_slow_the_backup_down)
{
    struct model model;
    model_init(&model, 4 * NK_MIB);
    model.has_clients = false;
    (void)run(&model, 5);
    model.has_clients = true;
    (void)run(&model, 10);
    (void)run(&model, 10);
    cr_expect_leq(nk_latencies_percentile_us(&model.all, 90), model.baseline_us * 3 / 2);
}

Test(admin_pace, latency_that_the_backup_does_not_cause_becomes_the_baseline)
{
    struct model model;
    model_init(&model, 100 * NK_MIB);
    (void)run(&model, 20);
    model.baseline_us *= 5;
    (void)run(&model, 20);
    cr_expect_geq(run(&model, 20), 50 * NK_MIB);
}

Test(admin_pace, a_backup_progresses_without_spare_capacity)
{
    struct model model;
    model_init(&model, PACE_RATE_MIN / 2);
    (void)run(&model, 20);
    cr_expect_geq(run(&model, 20), PACE_RATE_MIN / 4);
}

Test(admin_pace, a_percentile_is_accurate_to_one_bucket)
{
    for (uint64_t latency_us = 128; latency_us < 8 * NK_US_PER_SEC; latency_us += latency_us / 20) {
        struct nk_latencies latencies = {0};
        for (int i = 0; i < 98; i++) {
            nk_latencies_add(&latencies, 0);
        }
        nk_latencies_add(&latencies, latency_us);
        nk_latencies_add(&latencies, UINT64_MAX);
        cr_assert_gt(nk_latencies_percentile_us(&latencies, 99), latency_us);
        cr_assert_leq(nk_latencies_percentile_us(&latencies, 99), latency_us + latency_us / 8);
    }
}
