#include "routes.h"

#include "common/base/units.h"

/* The inputs and outputs of a route's render function. */
struct page {
    struct nk_health *health;
    struct nk_registry *metrics;
    struct nk_bytes settings;

    /* The Accept header, or NULL. */
    const char *accept;
    const char *query;

    /* Selects status 200 if true, and 503 otherwise. */
    bool ok;
    const char *content_type;
    struct nk_buf body;
};

static void render_quick(struct page *page)
{
    page->ok = nk_health_quick(page->health);
    nk_buf_append_string(&page->body, page->ok ? "OK" : "UNAVAILABLE");
}

static void render_health(struct page *page)
{
    page->content_type = "application/json";
    if (strstr(page->query, "serializable=true") != NULL) {
        /* This is the liveness probe of older etcd deployments, so it must not require a quorum. */
        const char *failing;
        page->ok = nk_health_live(page->health, &failing);
        nk_buf_append_string(&page->body,
                             page->ok ? "{\"health\":\"true\"}\n" : "{\"health\":\"false\"}\n");
        return;
    }
    page->ok = nk_health_status(page->health) != NK_UNHEALTHY;
    nk_health_json(page->health, &page->body);
}

static void render_check(struct page *page, const char *failing)
{
    nk_buf_append_string(&page->body, page->ok ? "ok" : failing);
    nk_buf_append_u8(&page->body, '\n');
}

static void render_live(struct page *page)
{
    const char *failing;
    page->ok = nk_health_live(page->health, &failing);
    render_check(page, failing);
}

static void render_ready(struct page *page)
{
    const char *failing;
    page->ok = nk_health_ready(page->health, &failing);
    render_check(page, failing);
    if (!page->ok) {
        nk_health_explanation(page->health, &page->body);
    }
}

static void render_metrics(struct page *page)
{
    enum nk_metrics_format format = nk_metrics_format_of_accept(page->accept);
    page->content_type = nk_metrics_content_type(format);
    nk_registry_render(page->metrics, format, &page->body);
}

static void render_settings(struct page *page)
{
    page->content_type = "application/yaml";
    nk_buf_append(&page->body, page->settings);
}

static const struct route {
    const char *path;
    enum route_kind kind;

    /* NULL if the role's handler serves the route. */
    void (*render)(struct page *page);
} routes[] = {
    {"/health/quick", ROUTE_PROBE, render_quick},
    {"/health", ROUTE_PROBE, render_health},
    {"/healthz", ROUTE_PROBE, render_live},
    {"/readyz", ROUTE_PROBE, render_ready},
    {"/metrics", ROUTE_MONITORING, render_metrics},
    {"/meta/targets", ROUTE_MONITORING, NULL},
    {"/settings", ROUTE_SETTINGS, render_settings},
    {"/livez", ROUTE_PROBE, render_live},
    {"/metrics/keyspaces", ROUTE_TENANT_MONITORING, NULL},
};

static const struct route *route_of(const struct exchange *exchange)
{
    for (size_t i = 0; i < NK_COUNT_OF(routes); i++) {
        if (strcmp(routes[i].path, exchange->base.path) == 0) {
            return &routes[i];
        }
    }
    return NULL;
}

enum route_kind routes_classify(const struct exchange *exchange)
{
    const struct route *route = route_of(exchange);
    return route != NULL ? route->kind : ROUTE_OTHER;
}

bool routes_match(const struct exchange *exchange, const struct http_server_options *options)
{
    const struct route *route = route_of(exchange);
    return route != NULL && route->render != NULL &&
           (route->render != render_metrics || options->metrics != NULL) &&
           (route->render != render_settings || options->settings.size > 0);
}

void routes_serve(struct exchange *exchange, const struct http_server_options *options)
{
    const char *method = exchange->base.method;
    if (strcmp(method, "GET") != 0 && strcmp(method, "HEAD") != 0) {
        const struct nk_http_field allow = {"Allow", "GET, HEAD"};
        exchange->base.ops->respond_error(&exchange->base, MHD_HTTP_METHOD_NOT_ALLOWED,
                                          "UNIMPLEMENTED", "only GET and HEAD are allowed", &allow,
                                          1);
        return;
    }
    struct page page = {
        .health = options->health,
        .metrics = options->metrics,
        .settings = options->settings,
        .accept = MHD_lookup_connection_value(exchange->connection, MHD_HEADER_KIND, "Accept"),
        .query = exchange->base.query,
        .ok = true,
        .content_type = "text/plain; charset=utf-8",
    };
    route_of(exchange)->render(&page);
    exchange_respond_owned(exchange, page.ok ? MHD_HTTP_OK : MHD_HTTP_SERVICE_UNAVAILABLE,
                           page.content_type, &page.body);
}
