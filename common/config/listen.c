/* Chooses the hosts of rpc_addr and http_addr if they are not configured. The bus and gossip listen
 * on the host of rpc_addr, so the two settings cover every listener. */

#include "settings.h"

#include "common/base/limits.h"

#include "value.h"

#define LOOPBACK_HOST "127.0.0.1"

static const char confined_origin[] = "loopback, because authentication is not required";

/* Returns whether every port that gives access to data requires credentials. The cluster secret
 * protects the bus, which is the only such port of a standalone role other than the gateway. */
static bool requires_authentication(const struct nk_config *config, const char *role)
{
    bool serves_clients = role == NULL || config->server.supervised ||
                          strcmp(role, "server") == 0 || strcmp(role, "gateway") == 0;
    return config->cluster.secret_file[0] != '\0' &&
           (!serves_clients || config->auth.required || config->tls.client_ca_file[0] != '\0');
}

/* Returns `address` with another host. `settings` owns the result. */
static const char *replace_host(struct nk_settings *settings, const char *address,
                                struct nk_bytes host)
{
    char memory[NK_ADDRESS_BYTES_MAX + 1];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_bytes(&text, host);
    nk_text_add(&text, strrchr(address, ':'));
    return config_copy_text(&settings->arena, nk_bytes_of_string(memory));
}

static struct config_origin *find_origin(struct nk_settings *settings, const char *name)
{
    return &settings->origins[config_key_find(nk_bytes_of_string(name))];
}

void config_default_listen_addresses(struct nk_settings *settings, const char *role)
{
    struct nk_config *config = &settings->values;
    struct config_origin *rpc = find_origin(settings, "rpc_addr");
    struct config_origin *http = find_origin(settings, "http_addr");
    struct nk_bytes loopback = nk_bytes_of_string(LOOPBACK_HOST);
    bool is_open = !requires_authentication(config, role);
    if (http->source == CONFIG_FROM_DEFAULT && nk_config_address_is_loopback(config->rpc_addr)) {
        /* The HTTP API also serves the data, so it follows a gRPC port that is on loopback. */
        size_t host_size = (size_t)(strrchr(config->rpc_addr, ':') - config->rpc_addr);
        config->http_addr =
            replace_host(settings, config->http_addr, nk_bytes_of(config->rpc_addr, host_size));
        config->server.any_http_port = true;
    } else if (http->source == CONFIG_FROM_DEFAULT && is_open) {
        config->http_addr = replace_host(settings, config->http_addr, loopback);
        config->server.http_confined = true;
        http->name = confined_origin;
    }
    if (rpc->source == CONFIG_FROM_DEFAULT && is_open) {
        config->rpc_addr = replace_host(settings, config->rpc_addr, loopback);
        config->server.rpc_confined = true;
        rpc->name = confined_origin;
    }
}
