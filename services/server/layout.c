#include "layout.h"

#include "common/base/assert.h"

static const char *const names[SUPERVISE_CHILD_COUNT] = {
    [SUPERVISE_GOSSIP] = "gossip",
    [SUPERVISE_SHARDHOST] = "shardhost",
    [SUPERVISE_GATEWAY] = "gateway",
    [SUPERVISE_ADMIN] = "admin",
};

static const uint32_t steps[SUPERVISE_CHILD_COUNT] = {
    [SUPERVISE_GATEWAY] = 0,
    [SUPERVISE_SHARDHOST] = 1,
    [SUPERVISE_GOSSIP] = 2,
    [SUPERVISE_ADMIN] = 3,
};

const char *server_role_name(enum supervise_child child)
{
    NK_ASSERT(child < SUPERVISE_CHILD_COUNT);
    return names[child];
}

enum nk_err server_http_address(const struct nk_config *config, enum supervise_child child,
                                struct nk_text *out_address, struct nk_text *reason)
{
    struct nk_config_address address;
    enum nk_err err = nk_config_address_parse(config->http_addr, &address);

    /* The address was validated when the settings were loaded. */
    NK_ASSERT(err == NK_OK);
    bool any = steps[child] > 0 && (address.port == 0 || config->server.http_port_step == 0);
    uint64_t port = any ? 0 : address.port + (uint64_t)steps[child] * config->server.http_port_step;
    if (port > UINT16_MAX) {
        nk_text_printf(reason,
                       "server.http_port_step: the HTTP port of norikv-%s would be %" PRIu64
                       "; it must be at most 65535",
                       server_role_name(child), port);
        return NK_INVALID;
    }
    nk_text_printf(out_address, "%s%s%s%" PRIu64, address.ipv6 ? "[" : "", address.host,
                   address.ipv6 ? "]:" : ":", port);
    return NK_OK;
}

/* Returns whether an HTTP address conflicts with rpc_addr. Port 0 never conflicts. */
static bool conflicts_with_rpc(const struct nk_config *config, const char *http_address)
{
    struct nk_config_address rpc;
    struct nk_config_address http;
    enum nk_err err = nk_config_address_parse(config->rpc_addr, &rpc);
    NK_ASSERT(err == NK_OK);
    err = nk_config_address_parse(http_address, &http);
    NK_ASSERT(err == NK_OK);
    return rpc.port != 0 && rpc.port == http.port &&
           (strcmp(rpc.host, http.host) == 0 || nk_config_host_is_any(rpc.host) ||
            nk_config_host_is_any(http.host));
}

enum nk_err server_layout_check(const struct nk_config *config, struct nk_text *reason)
{
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        enum supervise_child child = (enum supervise_child)i;
        char memory[SERVER_ADDRESS_BYTES];
        struct nk_text address;
        nk_text_init(&address, memory, sizeof memory);
        enum nk_err err = server_http_address(config, child, &address, reason);
        if (err != NK_OK) {
            return err;
        }
        NK_ASSERT(!address.truncated);
        if (conflicts_with_rpc(config, memory)) {
            nk_text_printf(reason,
                           "rpc_addr: \"%s\" is also the HTTP address of norikv-%s (http_addr, "
                           "server.http_port_step); the addresses must differ",
                           config->rpc_addr, server_role_name(child));
            return NK_INVALID;
        }
    }
    return NK_OK;
}
