#include <criterion/criterion.h>

#include "common/base/units.h"

#include "loading.h"

#define SECRET   "cluster.secret_file: /s\n"
#define REQUIRED SECRET "auth.required: true\n"
#define MUTUAL   "tls: {cert_file: /c, key_file: /k, client_ca_file: /a}\n"

Test(listen, addresses_default_to_loopback_unless_authentication_is_required)
{
    static const struct {
        const char *role;
        const char *yaml;
        const char *rpc_addr;
        const char *http_addr;
    } cases[] = {
        {"server", "", "127.0.0.1:7447", "127.0.0.1:8080"},
        {"server", SECRET, "127.0.0.1:7447", "127.0.0.1:8080"},
        {"server", MUTUAL, "127.0.0.1:7447", "127.0.0.1:8080"},
        {"server", REQUIRED, "0.0.0.0:7447", "0.0.0.0:8080"},
        {"server", SECRET MUTUAL, "0.0.0.0:7447", "0.0.0.0:8080"},
        {"server", "rpc_addr: 0.0.0.0:1\n", "0.0.0.0:1", "127.0.0.1:8080"},
        {"server", "http_addr: 0.0.0.0:1\n", "127.0.0.1:7447", "0.0.0.0:1"},
        {"server", REQUIRED "rpc_addr: 127.0.0.2:1\n", "127.0.0.2:1", "127.0.0.2:8080"},
        {"server", "rpc_addr: 127.example.com:1\n", "127.example.com:1", "127.0.0.1:8080"},
        {"gateway", SECRET, "127.0.0.1:7447", "127.0.0.1:8080"},
        {"shardhost", "", "127.0.0.1:7447", "127.0.0.1:8080"},
        {"shardhost", SECRET, "0.0.0.0:7447", "0.0.0.0:8080"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {.role = cases[i].role};
        loading_yaml(&loading, cases[i].yaml);
        const struct nk_config *config = loading.config;
        cr_expect_str_eq(config->rpc_addr, cases[i].rpc_addr, "case %zu", i);
        cr_expect_str_eq(config->http_addr, cases[i].http_addr, "case %zu", i);
        cr_expect_eq(config->server.rpc_confined, strcmp(config->rpc_addr, "127.0.0.1:7447") == 0,
                     "case %zu", i);
        cr_expect_eq(config->server.http_confined, strcmp(config->http_addr, "127.0.0.1:8080") == 0,
                     "case %zu", i);
        loading_end(&loading);
    }
}

Test(listen, child_of_the_server_listens_where_its_node_does)
{
    static const char *const as_child[] = {"--as-child", "127.0.0.1:8180", NULL};
    struct loading loading = {.role = "shardhost", .flags = as_child};
    loading_yaml(&loading, SECRET);
    cr_expect_str_eq(loading.config->rpc_addr, "127.0.0.1:7447");
    cr_expect(loading.config->server.http_confined);
    loading_end(&loading);
}
