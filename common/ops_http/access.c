#include "access.h"

#include "common/secret/secret.h"

#include "link.h"
#include "routes.h"

static bool deny_request(const struct ops_http_options *options, struct exchange *exchange,
                         enum nk_audit_check check, const char *reason)
{
    nk_audit(options->audit, &(struct nk_audit_event){.check = check,
                                                      .address = exchange->base.peer,
                                                      .action = "HTTP request",
                                                      .reason = reason});
    exchange_respond_error(exchange, MHD_HTTP_UNAUTHORIZED, "UNAUTHENTICATED", reason);
    return false;
}

static bool has_metrics_token(const struct ops_http_options *options,
                              struct nk_http_exchange *exchange)
{
    size_t count;
    char token[NK_TOKEN_SIZE];
    nk_token_of_header(exchange->ops->header(exchange, "Authorization", &count), token);
    return count == 1 && nk_token_equal(token, options->metrics_token);
}

/* Verifies the client certificate. The result is cached per connection until the certificate
 * expires. */
static bool check_certificate(const struct ops_http_options *options, struct exchange *exchange)
{
    struct link *link = exchange->link;
    if (link->files == NULL || link->files->client_ca == NULL) {
        return true;
    }
    if (link->client.rejection == NULL && nk_wall_ms(&options->clock) >= link->client.expires_ms) {
        nk_tls_verify(link->session, &link->client);
    }
    if (link->client.rejection != NULL) {
        return deny_request(options, exchange, NK_AUDIT_TLS, link->client.rejection);
    }
    exchange->base.certificate_name = link->client.name;
    exchange->base.certificate_expires_ms = link->client.expires_ms;
    return true;
}

bool access_check(const struct ops_http_options *options, struct exchange *exchange)
{
    enum route_kind kind = routes_classify(exchange);
    if (kind == ROUTE_PROBE) {
        return true;
    }
    struct nk_http_exchange *base = &exchange->base;
    const struct nk_http_handler *handler = options->handler;
    bool has_users = handler != NULL && handler->authorize != NULL;
    if (has_users && kind == ROUTE_SETTINGS) {
        return check_certificate(options, exchange) && handler->authorize(handler->ctx, base);
    }
    if (has_users && kind == ROUTE_OTHER) {
        return check_certificate(options, exchange);
    }
    if (options->metrics_token == NULL || has_metrics_token(options, base)) {
        return true;
    }
    if (has_users) {
        return check_certificate(options, exchange) && handler->authorize(handler->ctx, base);
    }
    return deny_request(options, exchange, NK_AUDIT_AUTHENTICATION,
                        "the token in auth.metrics_token_file is required");
}
