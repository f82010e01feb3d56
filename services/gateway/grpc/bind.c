/* Binds the gRPC port.  gRPC reads an address as env_posix_listen does: 0.0.0.0 and [::] are all
 * addresses of both families, a name is all addresses that it resolves to. */

#include "services/gateway/grpc/internal.h"

#include <grpc/grpc_security.h>
#include <stdio.h>

#include "common/base/assert.h"

static grpc_server_credentials *make_credentials(struct gateway_grpc *front);
static void explain(struct nk_text *reason, const char *address, const char *what);

enum nk_err rpc_bind(struct gateway_grpc *front, const char *address, struct nk_text *reason)
{
    struct nk_config_address parsed;
    if (nk_config_address_parse(address, &parsed) != NK_OK) {
        explain(reason, address, "not an address; host:port is wanted, IPv6 hosts in brackets");
        return NK_INVALID;
    }
    grpc_server_credentials *credentials = make_credentials(front);
    int port = grpc_server_add_http2_port(front->server, address, credentials);
    grpc_server_credentials_release(credentials);
    if (port <= 0) {
        /* gRPC does not say why.  The program has checked before that the port is free. */
        explain(reason, address, "gRPC cannot listen there");
        return NK_IO;
    }
    listener_init(port);
    int size = snprintf(front->address, sizeof front->address, parsed.ipv6 ? "[%s]:%d" : "%s:%d",
                        parsed.host, port);
    NK_ASSERT(size > 0);
    NK_ASSERT((size_t)size < sizeof front->address);
    return NK_OK;
}

/* Called before each handshake.  gRPC aborts without authorities, even if it asks for no client
 * certificate. */
static grpc_ssl_certificate_config_reload_status fetch(void *ctx,
                                                       grpc_ssl_server_certificate_config **out)
{
    struct gateway_grpc *front = ctx;
    const struct nk_tls_files *files = nk_tls_acquire(front->options.tls);
    bool is_new = atomic_exchange(&front->tls_number, files->number) != files->number;
    if (is_new) {
        const grpc_ssl_pem_key_cert_pair pair = {files->key, files->chain};
        *out = grpc_ssl_server_certificate_config_create(
            files->client_ca != NULL ? files->client_ca : files->chain, &pair, 1);
    }
    nk_tls_release(&files);
    return is_new ? GRPC_SSL_CERTIFICATE_CONFIG_RELOAD_NEW
                  : GRPC_SSL_CERTIFICATE_CONFIG_RELOAD_UNCHANGED;
}

/* They must get no metadata processor: with one, gRPC 1.51 aborts at the request header
 * grpclb_client_stats. */
static grpc_server_credentials *make_credentials(struct gateway_grpc *front)
{
    if (front->options.tls == NULL) {
        return grpc_insecure_server_credentials_create();
    }
    const struct nk_tls_files *files = nk_tls_acquire(front->options.tls);
    front->has_client_certificates = files->client_ca != NULL;
    nk_tls_release(&files);
    return grpc_ssl_server_credentials_create_with_options(
        grpc_ssl_server_credentials_create_options_using_config_fetcher(
            front->has_client_certificates
                ? GRPC_SSL_REQUEST_AND_REQUIRE_CLIENT_CERTIFICATE_AND_VERIFY
                : GRPC_SSL_DONT_REQUEST_CLIENT_CERTIFICATE,
            fetch, front));
}

static void explain(struct nk_text *reason, const char *address, const char *what)
{
    nk_text_add(reason, address);
    nk_text_add(reason, ": ");
    nk_text_add(reason, what);
}
