/* Prevents the loopback default of an unsecured process from cutting off its clients and peers.
 *
 * Each start records which addresses are reachable from other machines. The record is one byte of
 * enum listener flags, stored under the key "listeners" in the role's metadata. Releases before
 * 0.13.0 neither write nor read it, and their defaults were wildcard addresses. */

#include "services/program/program.h"

enum listener : uint8_t {
    LISTENER_RPC = 1,
    LISTENER_HTTP = 2,
};

static const char key[] = "listeners";

/* Returns whether a process has listened with this metadata. The roles with a bus save its port,
 * and a gateway saves the ID of its cluster. */
static bool has_been_used(const struct nk_meta *meta)
{
    struct nk_buf value = {0};
    bool used = meta->ops->get(meta->ctx, nk_bytes_of_string("bus-port"), &value) == NK_OK ||
                meta->ops->get(meta->ctx, nk_bytes_of_string("bus"), &value) == NK_OK;
    nk_buf_deinit(&value);
    return used;
}

static bool read_record(const struct nk_meta *meta, uint8_t *out_exposed)
{
    struct nk_buf value = {0};
    bool found =
        meta->ops->get(meta->ctx, nk_bytes_of_string(key), &value) == NK_OK && value.size == 1;
    if (found) {
        *out_exposed = value.data[0];
    }
    nk_buf_deinit(&value);
    return found;
}

static const char *find_remote_seed(const struct nk_config *config)
{
    for (size_t i = 0; i < config->cluster.seed_nodes.count; i++) {
        if (!nk_config_address_is_loopback(config->cluster.seed_nodes.items[i])) {
            return config->cluster.seed_nodes.items[i];
        }
    }
    return NULL;
}

static void explain_defaults(uint8_t listeners, struct nk_text *reason)
{
    static const char *const names[] = {
        [LISTENER_RPC] = "rpc_addr defaults",
        [LISTENER_HTTP] = "http_addr defaults",
        [LISTENER_RPC | LISTENER_HTTP] = "rpc_addr and http_addr default",
    };
    static const char *const examples[] = {
        [LISTENER_RPC] = "rpc_addr to 0.0.0.0:7447",
        [LISTENER_HTTP] = "http_addr to 0.0.0.0:8080",
        [LISTENER_RPC | LISTENER_HTTP] = "rpc_addr to 0.0.0.0:7447 and http_addr to 0.0.0.0:8080",
    };
    nk_text_printf(reason,
                   ", but %s to loopback because authentication is not required; secure the node "
                   "with cluster.secret_file and auth.required, or, on a trusted network, set %s",
                   names[listeners], examples[listeners]);
}

enum nk_err program_check_listeners(const struct nk_config *config, const struct nk_meta *meta,
                                    struct nk_text *reason)
{
    uint8_t confined = (config->server.rpc_confined ? LISTENER_RPC : 0) |
                       (config->server.http_confined ? LISTENER_HTTP : 0);
    uint8_t previous = 0;
    bool is_recorded = read_record(meta, &previous);
    if (!is_recorded && has_been_used(meta)) {
        previous = LISTENER_RPC | LISTENER_HTTP;
    }
    const char *remote_seed = config->server.rpc_confined ? find_remote_seed(config) : NULL;
    if (remote_seed != NULL) {
        nk_text_printf(reason, "cluster.seed_nodes lists the remote address %s", remote_seed);
        explain_defaults(confined, reason);
        return NK_INVALID;
    }
    if ((previous & confined) != 0) {
        nk_text_add(reason, "other machines may rely on this node's previous addresses");
        explain_defaults(previous & confined, reason);
        nk_text_add(reason, "; to serve only this machine, set the host 127.0.0.1 instead");
        return NK_INVALID;
    }
    uint8_t exposed = (nk_config_address_is_loopback(config->rpc_addr) ? 0 : LISTENER_RPC) |
                      (nk_config_address_is_loopback(config->http_addr) ? 0 : LISTENER_HTTP);
    if (!is_recorded || exposed != previous) {
        /* The error is ignored, because a process must be able to start on a full disk. */
        (void)meta->ops->put(meta->ctx, nk_bytes_of_string(key), nk_bytes_of(&exposed, 1));
    }
    return NK_OK;
}
