
#include <criterion/criterion.h>

#include "common/config/config.h"

#include "loading.h"

TestSuite(config_print, .timeout = 5);

static void print(const struct nk_settings *settings, struct nk_buf *out)
{
    nk_buf_init(out);
    nk_settings_print(settings, out);
    nk_buf_append_u8(out, 0);
}

static void expect_line(const struct nk_buf *text, const char *line)
{
    cr_expect_not_null(strstr((const char *)text->data, line), "no line: %s", line);
}

Test(config_print, prints_origin_of_each_value)
{
    static const char *const environment[] = {"NORIKV_LSM_COMPRESSION=none", NULL};
    static const char *const flags[] = {"--log-level=warn", NULL};
    struct loading loading = {.environment = environment, .flags = flags};
    loading_yaml(&loading, "cluster:\n  seed_nodes: [a:1]\nraft: {segment_bytes: 8MiB}\n");
    struct nk_buf text;
    print(loading.settings, &text);
    expect_line(&text, "\nnode_id: \"n1\"                               # n.yaml:1\n");
    expect_line(&text, "\n  seed_nodes: [\"a:1\"]                       # n.yaml:4\n");
    expect_line(&text, "\n  compression: none                         # environment "
                       "NORIKV_LSM_COMPRESSION\n");
    expect_line(&text, "\nlog:\n  level: warn                               # flag --log-level\n");
    expect_line(&text, "\n  segment_bytes: 8MiB                       # n.yaml:5\n");
    expect_line(&text, "\ntelemetry:\n  prometheus:\n    enabled: true                           # "
                       "default\n");
    expect_line(&text, "\n    endpoint: \"\"                            # default; not used yet\n");
    nk_buf_deinit(&text);
    loading_end(&loading);
}

Test(config_print, output_round_trips)
{
    static const char *const flags[] = {"--set=lsm.filter_bits_per_key=0", "--data-dir=/a \"b\\c",
                                        "--set=cluster.seed_nodes=q:1,[::1]:9", NULL};
    struct loading first = {.flags = flags, .yaml = "node_id: '1'\nlimits: {max_key_bytes: 77}\n"};
    loading_run(&first);
    cr_assert_eq(first.err, NK_OK, "%s", first.error.text);
    struct nk_buf first_text;
    print(first.settings, &first_text);
    struct loading second = {.yaml = (const char *)first_text.data};
    loading_run(&second);
    cr_assert_eq(second.err, NK_OK, "%s", second.error.text);
    cr_expect_str_eq(second.config->data_dir, "/a \"b\\c");
    cr_expect_str_eq(second.config->cluster.seed_nodes.items[1], "[::1]:9");

    /* In the second output, every value must come from the file and match the first output. */
    struct nk_buf second_text;
    print(second.settings, &second_text);
    cr_expect_null(strstr((const char *)second_text.data, "# default"));
    const char *a = (const char *)first_text.data;
    const char *b = (const char *)second_text.data;
    while (*a != '\0' && *b != '\0') {
        size_t a_size = strcspn(a, "#");
        size_t b_size = strcspn(b, "#");
        cr_assert_eq(a_size, b_size);
        cr_assert_eq(memcmp(a, b, a_size), 0);
        a += strcspn(a, "\n") + 1;
        b += strcspn(b, "\n") + 1;
    }
    cr_expect_eq(*a, *b);
    nk_buf_deinit(&first_text);
    nk_buf_deinit(&second_text);
    loading_end(&first);
    loading_end(&second);
}

Test(config_print, help_describes_keys)
{
    struct nk_buf help;
    nk_buf_init(&help);
    nk_config_help("norikv-server", &help);
    nk_buf_append_u8(&help, 0);
    expect_line(&help, "usage: norikv-server --node-id ID --data-dir DIR [flags]\n");
    expect_line(
        &help,
        "\n  rpc_addr                          Address on which the gateway serves gRPC. Other "
        "nodes connect to the same host. Port 0 selects a free port. Unless the node requires "
        "authentication, the host defaults to 127.0.0.1 (default 0.0.0.0:7447; flag --rpc-addr or "
        "--grpc-addr)\n");
    expect_line(&help, "\n  node_id                           Unique name of this node (required; "
                       "flag --node-id)\n");
    expect_line(&help, "\n  lsm.fanout ");
    expect_line(&help,
                "\n  telemetry.prometheus.enabled      Serve metrics at /metrics (default true)");
    expect_line(&help, "; not used yet)\n");
    nk_buf_deinit(&help);
}
