/* Binds the gRPC port. gRPC interprets addresses like env_posix_listen: 0.0.0.0 and [::] mean all
 * IPv4 and IPv6 addresses, and a host name means every address that it resolves to. */

#include "services/gateway/grpc/internal.h"

#include <grpc/grpc_security.h>
#include <stdio.h>

#include "common/base/assert.h"

static grpc_server_credentials *create_server_credentials(struct gateway_grpc *frontend);

enum nk_err rpc_bind(struct gateway_grpc *frontend, const char *address, struct nk_text *reason)
{
    struct nk_config_address parsed;
    if (nk_config_address_parse(address, &parsed) != NK_OK) {
        nk_text_printf(reason,
                       "%s: invalid address; expected host:port, with an IPv6 host in brackets",
                       address);
        return NK_INVALID;
    }
    grpc_server_credentials *credentials = create_server_credentials(frontend);
    int port = grpc_server_add_http2_port(frontend->server, address, credentials);
    grpc_server_credentials_release(credentials);
    if (port <= 0) {
        /* gRPC does not report the cause. Startup has already checked that the port is free. */
        nk_text_printf(reason, "%s: failed to bind the gRPC port", address);
        return NK_IO;
    }
    listener_init(port, frontend->options.connections_max);
    int size = snprintf(frontend->address, sizeof frontend->address,
                        parsed.ipv6 ? "[%s]:%d" : "%s:%d", parsed.host, port);
    NK_ASSERT(size > 0);
    NK_ASSERT((size_t)size < sizeof frontend->address);
    return NK_OK;
}

/* Supplies the current certificates before each handshake. The server's own chain is the fallback
 * CA list, because gRPC aborts on a missing list even if client certificates are not requested. */
static grpc_ssl_certificate_config_reload_status
fetch_certificates(void *ctx, grpc_ssl_server_certificate_config **out)
{
    struct gateway_grpc *frontend = ctx;
    const struct nk_tls_files *files = nk_tls_acquire(frontend->options.tls);
    bool changed = atomic_exchange(&frontend->tls_generation, files->number) != files->number;
    if (changed) {
        const grpc_ssl_pem_key_cert_pair pair = {files->key, files->chain};
        *out = grpc_ssl_server_certificate_config_create(
            files->client_ca != NULL ? files->client_ca : files->chain, &pair, 1);
    }
    nk_tls_release(&files);
    return changed ? GRPC_SSL_CERTIFICATE_CONFIG_RELOAD_NEW
                   : GRPC_SSL_CERTIFICATE_CONFIG_RELOAD_UNCHANGED;
}

/* Creates the server credentials. Do not attach a metadata processor, because gRPC 1.51 then aborts
 * when a request carries the grpclb_client_stats header. */
static grpc_server_credentials *create_server_credentials(struct gateway_grpc *frontend)
{
    if (frontend->options.tls == NULL) {
        return grpc_insecure_server_credentials_create();
    }
    const struct nk_tls_files *files = nk_tls_acquire(frontend->options.tls);
    frontend->has_client_certificates = files->client_ca != NULL;
    nk_tls_release(&files);
    return grpc_ssl_server_credentials_create_with_options(
        grpc_ssl_server_credentials_create_options_using_config_fetcher(
            frontend->has_client_certificates
                ? GRPC_SSL_REQUEST_AND_REQUIRE_CLIENT_CERTIFICATE_AND_VERIFY
                : GRPC_SSL_DONT_REQUEST_CLIENT_CERTIFICATE,
            fetch_certificates, frontend));
}
