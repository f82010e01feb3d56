
#include <criterion/criterion.h>

#include <stdio.h>

#include "common/base/units.h"
#include "common/observe/observe.h"

TestSuite(observe_merge, .timeout = 5);

/* A process with one role-specific metric and one that all processes export. */
struct process {
    struct nk_registry *registry;
    struct nk_gauge own;
    struct nk_gauge shared;
    struct nk_buf page;
};

static struct nk_bytes process_open(struct process *process, const char *role, const char *own,
                                    enum nk_metrics_format format)
{
    memset(process, 0, sizeof *process);
    nk_registry_open(&process->registry);
    nk_registry_add_build_info(process->registry, "1.2.3", role);
    nk_registry_gauge(process->registry, "process_open_fds", "Open.", &process->shared);
    nk_registry_gauge(process->registry, own, "Own.", &process->own);
    nk_registry_render(process->registry, format, &process->page);
    return nk_buf_bytes(&process->page);
}

static void process_close(struct process *process)
{
    nk_buf_deinit(&process->page);
    nk_registry_close(&process->registry);
}

static void expect_merged(const struct nk_bytes *pages, size_t count, enum nk_metrics_format format,
                          const char *expected)
{
    struct nk_buf out = {0};
    nk_metrics_merge(pages, count, format, &out);
    nk_buf_append_u8(&out, '\0');
    cr_expect_str_eq((const char *)out.data, expected);
    nk_buf_deinit(&out);
}

#define MERGED                                                                                     \
    "# HELP norikv_build_info Version and role of the process. The value is always 1.\n"           \
    "# TYPE norikv_build_info gauge\n"                                                             \
    "norikv_build_info{version=\"1.2.3\",role=\"gateway\"} 1\n"                                    \
    "norikv_build_info{version=\"1.2.3\",role=\"gossip\"} 1\n"                                     \
    "# HELP process_open_fds Open.\n"                                                              \
    "# TYPE process_open_fds gauge\n"                                                              \
    "process_open_fds{role=\"gateway\"} 0\n"                                                       \
    "process_open_fds{role=\"gossip\"} 0\n"                                                        \
    "# HELP gateway_watches Own.\n"                                                                \
    "# TYPE gateway_watches gauge\n"                                                               \
    "gateway_watches 0\n"                                                                          \
    "# HELP swim_cluster_size Own.\n"                                                              \
    "# TYPE swim_cluster_size gauge\n"                                                             \
    "swim_cluster_size 0\n"

Test(observe_merge, merges_series_under_one_header)
{
    static const struct {
        enum nk_metrics_format format;
        const char *expected;
    } cases[] = {
        {NK_METRICS_TEXT, MERGED},
        {NK_METRICS_OPENMETRICS, MERGED "# EOF\n"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct process gateway;
        struct process gossip;
        const struct nk_bytes pages[] = {
            process_open(&gateway, "gateway", "gateway_watches", cases[i].format),
            process_open(&gossip, "gossip", "swim_cluster_size", cases[i].format),
        };
        cr_expect(nk_metrics_page_valid(pages[0], cases[i].format));
        cr_expect(nk_metrics_page_valid(pages[1], cases[i].format));
        expect_merged(pages, NK_COUNT_OF(pages), cases[i].format, cases[i].expected);
        process_close(&gateway);
        process_close(&gossip);
    }
}

#define GAUGE     "# HELP a b\n# TYPE a gauge\na 1\n"
#define HISTOGRAM "# HELP a c\n# TYPE a histogram\na_sum 1\n"

Test(observe_merge, drops_samples_with_conflicting_type)
{
    const struct nk_bytes pages[] = {nk_bytes_of_string(GAUGE), nk_bytes_of_string(HISTOGRAM)};
    expect_merged(pages, 2, NK_METRICS_TEXT, GAUGE);
    expect_merged(pages + 1, 1, NK_METRICS_TEXT, HISTOGRAM);
    expect_merged(NULL, 0, NK_METRICS_TEXT, "");
}

Test(observe_merge, rejects_truncated_or_malformed_pages)
{
    static const struct {
        const char *page;
        bool text;
        bool openmetrics;
    } cases[] = {
        {"", true, false},
        {GAUGE, true, false},
        {GAUGE "# EOF\n", false, true},
        {"# EOF\n", false, true},
        {"a 1\n# EOF\n", false, false},
        {"# HELP a b\n# TYPE a gauge\na 1", false, false},
        {"# HELP a b\n# TYPE a gauge\nb 1\n", false, false},
        {"# HELP a b\n# TYPE b gauge\n", false, false},
        {"# HELP a b\n", false, false},
        {"# HELP a\n# TYPE a gauge\n", false, false},
        {"# TYPE a gauge\na 1\n", false, false},
        {"a 1\n", false, false},
        {"\n", false, false},
        {"<html>\n", false, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_bytes page = nk_bytes_of_string(cases[i].page);
        cr_expect_eq(nk_metrics_page_valid(page, NK_METRICS_TEXT), cases[i].text, "case %zu", i);
        cr_expect_eq(nk_metrics_page_valid(page, NK_METRICS_OPENMETRICS), cases[i].openmetrics,
                     "case %zu", i);
    }
}
