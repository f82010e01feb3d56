#include "access.h"

#include <strings.h>

#include "common/config/config.h"
#include "common/secret/secret.h"

#include "link.h"
#include "routes.h"

static bool deny_request(const struct http_server_options *options, struct exchange *exchange,
                         enum nk_audit_check check, const char *reason)
{
    nk_audit(options->audit, &(struct nk_audit_event){.check = check,
                                                      .address = exchange->base.peer,
                                                      .action = "HTTP request",
                                                      .reason = reason});
    exchange_respond_error(exchange, MHD_HTTP_UNAUTHORIZED, "UNAUTHENTICATED", reason);
    return false;
}

static bool has_metrics_token(const struct http_server_options *options,
                              struct nk_http_exchange *exchange)
{
    size_t count;
    char token[NK_TOKEN_SIZE];
    nk_token_of_header(exchange->ops->header(exchange, "Authorization", &count), token);
    return count == 1 && nk_token_equal(token, options->metrics_token);
}

static bool check_certificate(const struct http_server_options *options, struct exchange *exchange)
{
    struct link *link = exchange->link;
    if (link->client != NULL) {
        link->certificate = link->client->certificate;
    }
    const struct nk_tls_client *certificate = &link->certificate;
    exchange->base.certificate_origin = certificate->origin;
    if (certificate->rejection != NULL && certificate->origin.source == NK_ISSUER_POSTPONED) {
        exchange_respond_error(exchange, MHD_HTTP_SERVICE_UNAVAILABLE, "UNAVAILABLE",
                               certificate->rejection);
        return false;
    }
    if (certificate->rejection != NULL) {
        return deny_request(options, exchange, NK_AUDIT_TLS, certificate->rejection);
    }
    if (certificate->expires_ms == 0) {
        return true;
    }
    exchange->base.certificate_name = certificate->name;
    exchange->base.certificate_expires_ms = certificate->expires_ms;
    return true;
}

static bool is_configured_host(const struct nk_config *config, const char *host)
{
    const char *addresses[] = {config->http_addr, config->rpc_addr, config->advertise_rpc_addr,
                               config->advertise_http_addr};
    for (size_t i = 0; i < NK_COUNT_OF(addresses); i++) {
        struct nk_config_address address;
        if (nk_config_address_parse(addresses[i], &address) == NK_OK &&
            strcasecmp(host, address.host) == 0) {
            return true;
        }
    }
    return strcasecmp(host, config->advertise_host) == 0;
}

/* Returns whether a Host header names a host that another site cannot control. The port is ignored,
 * because tunnels change it. */
static bool is_allowed_host(const struct nk_config *config, struct nk_bytes header)
{
    /* Browsers always send the header, and use brackets only for IPv6 addresses. */
    if (header.size == 0 || header.data[0] == '[') {
        return true;
    }
    const uint8_t *colon = memchr(header.data, ':', header.size);
    size_t size = colon != NULL ? (size_t)(colon - header.data) : header.size;
    char host[256];
    if (size == 0 || size >= sizeof host) {
        return false;
    }
    memcpy(host, header.data, size);
    host[size] = '\0';

    /* RFC 6761 reserves localhost and its subdomains for the loopback interface. */
    const char *dot = strrchr(host, '.');
    struct nk_endpoint ip;
    return nk_config_host_ip(host, &ip) ||
           strcasecmp(dot != NULL ? dot + 1 : host, "localhost") == 0 ||
           is_configured_host(config, host);
}

static bool check_host(const struct http_server_options *options, struct exchange *exchange)
{
    struct nk_http_exchange *base = &exchange->base;
    size_t count;
    const struct nk_config *config =
        base->is_on_rpc_port ? options->rpc_port.allowed_hosts : options->allowed_hosts;
    if (config == NULL || is_allowed_host(config, base->ops->header(base, "Host", &count))) {
        return true;
    }
    nk_audit(options->audit, &(struct nk_audit_event){.check = NK_AUDIT_AUTHORIZATION,
                                                      .address = base->peer,
                                                      .action = "HTTP request",
                                                      .reason = "unknown Host"});
    exchange_respond_error(exchange, MHD_HTTP_FORBIDDEN, "PERMISSION_DENIED",
                           "unknown Host; use localhost, an IP address or the host in "
                           "advertise_rpc_addr");
    return false;
}

bool access_check(const struct http_server_options *options, struct exchange *exchange)
{
    if (!check_host(options, exchange)) {
        return false;
    }
    enum route_kind kind = routes_classify(exchange);
    struct nk_http_exchange *base = &exchange->base;
    const struct nk_http_handler *handler = options->handler;
    bool has_users = handler != NULL && handler->authorize != NULL;
    if (kind == ROUTE_PROBE ||
        ((kind == ROUTE_MONITORING || !has_users) &&
         (options->metrics_token == NULL || has_metrics_token(options, base)))) {
        return exchange_charge(exchange, 0);
    }
    if (!has_users) {
        return deny_request(options, exchange, NK_AUDIT_AUTHENTICATION,
                            "the token in auth.metrics_token_file is required");
    }

    bool is_scrape = kind == ROUTE_TENANT_MONITORING && options->metrics_token != NULL &&
                     has_metrics_token(options, base);

    /* The charge is opened last, because a connection that has work cannot change its user. */
    return (is_scrape || check_certificate(options, exchange)) &&
           handler->identify(handler->ctx, base) && exchange_charge(exchange, 0) &&
           (kind == ROUTE_OTHER || kind == ROUTE_TENANT_MONITORING ||
            handler->authorize(handler->ctx, base));
}
