
#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/server/layout.h"

TestSuite(server_layout, .timeout = 5);

#define TEXT_BYTES ((size_t)512)

static struct nk_config config_of(const char *http_addr, uint32_t step)
{
    struct nk_config config;
    nk_config_defaults(&config);
    config.http_addr = http_addr;
    config.server.http_port_step = step;
    return config;
}

/* ---- Addresses ---- */

Test(server_layout, offsets_http_ports_by_step)
{
    static const struct {
        const char *http_addr;
        uint32_t step;

        /* The order is gossip, shardhost, gateway and admin. */
        const char *expected[SUPERVISE_CHILD_COUNT];
    } cases[] = {
        {"0.0.0.0:8080", 100, {"0.0.0.0:8280", "0.0.0.0:8180", "0.0.0.0:8080", "0.0.0.0:8380"}},
        {"node.local:1", 1, {"node.local:3", "node.local:2", "node.local:1", "node.local:4"}},
        {"[::1]:80", 1000, {"[::1]:2080", "[::1]:1080", "[::1]:80", "[::1]:3080"}},
        {"127.0.0.1:0", 100, {"127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"}},
        {"127.0.0.1:9", 0, {"127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:9", "127.0.0.1:0"}},
        {"[::]:5535", 20000, {"[::]:45535", "[::]:25535", "[::]:5535", "[::]:65535"}},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_config config = config_of(cases[i].http_addr, cases[i].step);
        for (size_t child = 0; child < SUPERVISE_CHILD_COUNT; child++) {
            char memory[SERVER_ADDRESS_BYTES];
            char why[TEXT_BYTES];
            struct nk_text address;
            struct nk_text reason;
            nk_text_init(&address, memory, sizeof memory);
            nk_text_init(&reason, why, sizeof why);
            cr_expect_eq(
                server_http_address(&config, (enum supervise_child)child, &address, &reason), NK_OK,
                "case %zu child %zu", i, child);
            cr_expect_str_eq(memory, cases[i].expected[child], "case %zu child %zu", i, child);
        }
    }
}

static void expect_check(const struct nk_config *config, enum nk_err err, const char *line)
{
    char why[TEXT_BYTES];
    struct nk_text reason;
    nk_text_init(&reason, why, sizeof why);
    cr_expect_eq(server_layout_check(config, &reason), err, "%s", line);
    cr_expect_str_eq(why, line);
}

Test(server_layout, rejects_ports_above_65535)
{
    struct nk_config config = config_of("0.0.0.0:65436", 100);
    expect_check(
        &config, NK_INVALID,
        "server.http_port_step: the HTTP port of norikv-gossip would be 65636; it must be at "
        "most 65535");
    config = config_of("0.0.0.0:5536", 20000);
    expect_check(
        &config, NK_INVALID,
        "server.http_port_step: the HTTP port of norikv-admin would be 65536; it must be at "
        "most 65535");
}

Test(server_layout, rejects_conflict_between_grpc_and_http)
{
    struct nk_config config = config_of("127.0.0.1:8080", 100);
    config.rpc_addr = "127.0.0.1:8280";
    expect_check(
        &config, NK_INVALID,
        "rpc_addr: \"127.0.0.1:8280\" is also the HTTP address of norikv-gossip (http_addr, "
        "server.http_port_step); the addresses must differ");
    config.rpc_addr = "127.0.0.1:8080";
    expect_check(
        &config, NK_INVALID,
        "rpc_addr: \"127.0.0.1:8080\" is also the HTTP address of norikv-gateway (http_addr, "
        "server.http_port_step); the addresses must differ");
    config.rpc_addr = "0.0.0.0:8180";
    expect_check(
        &config, NK_INVALID,
        "rpc_addr: \"0.0.0.0:8180\" is also the HTTP address of norikv-shardhost (http_addr, "
        "server.http_port_step); the addresses must differ");

    /* The same port on a different IP address does not conflict. */
    config.rpc_addr = "127.0.0.2:8280";
    expect_check(&config, NK_OK, "");
    config = config_of("[::]:8080", 100);
    config.rpc_addr = "127.0.0.1:8380";
    expect_check(
        &config, NK_INVALID,
        "rpc_addr: \"127.0.0.1:8380\" is also the HTTP address of norikv-admin (http_addr, "
        "server.http_port_step); the addresses must differ");
    config = config_of("127.0.0.1:0", 100);
    config.rpc_addr = "127.0.0.1:0";
    expect_check(&config, NK_OK, "");
}
