
#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/config/config.h"

#include "loading.h"

TestSuite(config_check, .timeout = 5);

struct check_case {
    const char *yaml;

    /* The expected error, or NULL if the settings are valid. */
    const char *line;
};

static void check(const struct check_case *cases, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (cases[i].line != NULL) {
            expect_rejected(cases[i].yaml, cases[i].line);
        } else {
            struct loading loading = {0};
            loading_yaml(&loading, cases[i].yaml);
            loading_end(&loading);
        }
    }
}

Test(config_check, rejects_inconsistent_timers)
{
    static const struct check_case cases[] = {
        {"raft: {heartbeat_ms: 45, election_timeout_min_ms: 150, election_timeout_max_ms: 300, "
         "lease_ms: 135}",
         NULL},
        {"raft: {heartbeat_ms: 500, election_timeout_min_ms: 2000, election_timeout_max_ms: 4000, "
         "lease_ms: 1800}",
         NULL},
        {"raft: {election_timeout_max_ms: 400}",
         "n.yaml:3: raft.election_timeout_max_ms 400 conflicts with raft.election_timeout_min_ms "
         "400 (default): the maximum must be greater than the minimum"},
        {"raft:\n  election_timeout_min_ms: 3000\n  election_timeout_max_ms: 2500\n",
         "n.yaml:5: raft.election_timeout_max_ms 2500 conflicts with raft.election_timeout_min_ms "
         "3000 (n.yaml:4): the maximum must be greater than the minimum"},
        {"raft: {heartbeat_ms: 121}",
         "n.yaml:3: raft.heartbeat_ms 121 conflicts with raft.lease_ms 360 (default): the lease "
         "must be at least three heartbeat intervals"},
        {"raft: {heartbeat_ms: 120}", NULL},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_check, lease_must_be_shorter_than_election_timeout)
{
    static const struct check_case cases[] = {
        {"raft: {lease_ms: 360}", NULL},
        {"raft: {lease_ms: 361}",
         "n.yaml:3: raft.lease_ms 361 conflicts with raft.election_timeout_min_ms 400 (default): "
         "the lease must be at most 90% of the minimum election timeout, or two leaders could "
         "serve reads"},
        /* These are the defaults of the public NoriKV server. */
        {"raft: {lease_ms: 2000, election_timeout_min_ms: 300, election_timeout_max_ms: 600}",
         "n.yaml:3: raft.lease_ms 2000 conflicts with raft.election_timeout_min_ms 300 (n.yaml:3): "
         "the lease must be at most 90% of the minimum election timeout, or two leaders could "
         "serve reads"},
        /* Only the election timeout is set, so the error must point to that key. */
        {"raft: {election_timeout_min_ms: 300}",
         "n.yaml:3: raft.election_timeout_min_ms 300 conflicts with raft.lease_ms 360 (default): "
         "the lease must be at most 90% of the minimum election timeout, or two leaders could "
         "serve reads"},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_check, rejects_inconsistent_sizes)
{
    static const struct check_case cases[] = {
        {"lsm: {l0_slowdown_files: 12}",
         "n.yaml:3: lsm.l0_slowdown_files 12 conflicts with lsm.l0_stop_files 12 (default): the "
         "stop threshold must be greater than the slowdown threshold"},
        {"lsm: {memtable_bytes: 256MiB}", NULL},
        {"lsm: {memtable_bytes: 257MiB}",
         "n.yaml:3: lsm.memtable_bytes 257MiB conflicts with lsm.write_buffer_total_bytes 256MiB "
         "(default): a memtable must not exceed the total write buffer size"},
        {"limits: {request_max_bytes: 1MiB}",
         "n.yaml:3: limits.request_max_bytes 1MiB conflicts with limits.max_value_bytes 1MiB "
         "(default): the largest key and value together must fit in a request"},
        {"limits: {request_max_bytes: 1MiB, max_value_bytes: 1023KiB}", NULL},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_check, seeds_must_be_addresses)
{
    static const struct check_case cases[] = {
        {"cluster: {seed_nodes: []}", NULL},
        {"cluster:\n  seed_nodes: [\"a:1\"]\n", NULL},
        {"cluster:\n  seed_nodes: [\"a\"]\n",
         "n.yaml:4: cluster.seed_nodes: \"a\" is invalid; it must be a list of up to 64 host:port "
         "or [ipv6]:port, port from 1 to 65535"},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_check, accepts_up_to_64_seeds)
{
    char memory[1024];
    struct nk_text seeds;
    nk_text_init(&seeds, memory, sizeof memory);
    for (unsigned count = 1; count <= 65; count++) {
        nk_text_printf(&seeds, "%sa:%u", count > 1 ? "," : "", count);
        const char *const flags[] = {"--node-id=n", "--data-dir=/d", "--seed-nodes", memory, NULL};
        struct loading loading = {.flags = flags};
        loading_run(&loading);
        if (count <= 64) {
            cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
            cr_expect_eq(loading.config->cluster.seed_nodes.count, count);
        } else {
            cr_expect_eq(loading.err, NK_INVALID);
            cr_expect_not_null(strstr(loading.error.text, "up to 64"), "%s", loading.error.text);
        }
        loading_end(&loading);
    }
}

Test(config_check, flag_can_resolve_conflict_in_file)
{
    static const char *const flags[] = {"--set", "raft.lease_ms=300", NULL};
    struct loading loading = {.flags = flags};
    loading_yaml(&loading, "raft: {lease_ms: 5000}");
    cr_expect_eq(loading.config->raft.lease_ms, 300);
    loading_end(&loading);
}

Test(config_check, limits_data_dir_length)
{
    char path[800] = "/";
    memset(path + 1, 'd', sizeof path - 1);
    path[768] = '\0';
    const char *const flags[] = {"--node-id=n", "--data-dir", path, NULL};
    struct loading fits = {.flags = flags};
    loading_run(&fits);
    cr_expect_eq(fits.err, NK_OK, "%s", fits.error.text);
    loading_end(&fits);
    path[768] = 'd';
    path[769] = '\0';
    struct loading too_long = {.flags = flags};
    loading_run(&too_long);
    cr_expect_eq(too_long.err, NK_INVALID);
    cr_expect_not_null(strstr(too_long.error.text, "flag --data-dir: data_dir: \"/ddd"));
    cr_expect_not_null(strstr(too_long.error.text, "from 1 to 768 bytes"));
    loading_end(&too_long);
}
