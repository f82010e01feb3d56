#include "services/gateway/node_metrics/node_metrics.h"

#include <curl/curl.h>
#include <pthread.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/config/config.h"

/* The maximum size of the metrics of one process. */
#define PAGE_BYTES_MAX ((size_t)(64 * NK_MIB))
#define URL_BYTES_MAX  ((size_t)512)
#define IDLE_MS        60000

static const char path[] = "/metrics";

/* The processes that norikv-server starts. The gateway must be first. */
static const char *const roles[] = {"gateway", "shardhost", "gossip", "admin"};

#define ROLE_COUNT NK_COUNT_OF(roles)

struct node_metrics {
    struct nk_registry *metrics;
    struct gateway *gateway;
    struct nk_http_handler fallback;

    /* Whether each process responded to the latest scrape. */
    struct nk_gauge up[ROLE_COUNT];
    pthread_t thread;

    /* Passes struct scrape objects from the HTTP thread to the scrape thread. */
    struct nk_mpsc queue;
    _Atomic size_t scrape_count;
    _Atomic bool stopping;

    /* Indexed by enum nk_metrics_format. */
    struct curl_slist *headers[2];
    CURLM *transfers;
};

/* The scrape of one process. */
struct role_scrape {
    struct scrape *scrape;
    struct nk_buf text;
    bool complete;
};

/* A pending request for /metrics. */
struct scrape {
    struct nk_mpsc_node node;
    struct nk_http_exchange *exchange;
    enum nk_metrics_format format;

    /* Element 0 holds the gateway's own metrics, which need no HTTP request. */
    struct role_scrape role_scrapes[ROLE_COUNT];

    /* The number of transfers in progress. */
    size_t running;
};

static void *run_scrape_thread(void *ctx);
static void start_scrape(struct node_metrics *scraper, struct scrape *scrape);
static bool format_metrics_url(struct node_metrics *scraper, const char *role,
                               char out_url[URL_BYTES_MAX]);
static void start_transfer(struct node_metrics *scraper, struct role_scrape *role_scrape,
                           const char *url);
static size_t append_response_data(char *data, size_t size, size_t count, void *ctx);
static void collect_transfers(struct node_metrics *scraper);
static void finish_scrape(struct node_metrics *scraper, struct scrape *scrape);

void node_metrics_open(struct nk_registry *metrics, const char *token,
                       struct node_metrics **out_scraper)
{
    struct node_metrics *scraper = nk_alloc_zero(1, sizeof *scraper);
    scraper->metrics = metrics;
    nk_mpsc_init(&scraper->queue);
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_role_up",
            .help = "Whether the process with the given role responded to the most recent scrape "
                    "(1 if it did, 0 otherwise).",
            .labels = {{"role", roles[i]}},
        };
        (void)nk_registry_add_gauge(metrics, &metric, &scraper->up[i]);
    }
    CURLcode result = curl_global_init(CURL_GLOBAL_NOTHING);
    NK_ASSERT(result == CURLE_OK);
    scraper->transfers = curl_multi_init();
    for (size_t format = 0; format < NK_COUNT_OF(scraper->headers); format++) {
        char line[64 + NK_TOKEN_SIZE];
        (void)snprintf(line, sizeof line, "Accept: %s",
                       nk_metrics_content_type((enum nk_metrics_format)format));
        scraper->headers[format] = curl_slist_append(NULL, line);
        if (token != NULL) {
            (void)snprintf(line, sizeof line, "Authorization: Bearer %s", token);
            scraper->headers[format] = curl_slist_append(scraper->headers[format], line);
        }
        NK_ASSERT(scraper->headers[format] != NULL);
    }
    NK_ASSERT(scraper->transfers != NULL);
    int error = pthread_create(&scraper->thread, NULL, run_scrape_thread, scraper);
    NK_ASSERT(error == 0);
    *out_scraper = scraper;
}

void node_metrics_stop(struct node_metrics *scraper)
{
    if (scraper == NULL || atomic_exchange(&scraper->stopping, true)) {
        return;
    }
    (void)curl_multi_wakeup(scraper->transfers);
    int error = pthread_join(scraper->thread, NULL);
    NK_ASSERT(error == 0);
}

void node_metrics_close(struct node_metrics **scraper_pointer)
{
    if (scraper_pointer == NULL || *scraper_pointer == NULL) {
        return;
    }
    struct node_metrics *scraper = *scraper_pointer;
    node_metrics_stop(scraper);
    NK_ASSERT(scraper->scrape_count == 0);
    (void)curl_multi_cleanup(scraper->transfers);
    for (size_t format = 0; format < NK_COUNT_OF(scraper->headers); format++) {
        curl_slist_free_all(scraper->headers[format]);
    }
    curl_global_cleanup();
    nk_free(scraper);
    *scraper_pointer = NULL;
}

/* ---- HTTP thread ---- */

static bool begin_request(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct node_metrics *scraper = ctx;
    if (strcmp(exchange->path, path) != 0) {
        return scraper->fallback.begin(scraper->fallback.ctx, exchange, out_body_max);
    }
    if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
        static const struct nk_http_field allow = {"Allow", "GET, HEAD"};
        exchange->ops->respond_error(exchange, 405, "UNIMPLEMENTED",
                                     "only GET and HEAD are allowed", &allow, 1);
    }
    return true;
}

static enum nk_metrics_format negotiate_format(struct nk_http_exchange *exchange)
{
    size_t count;
    struct nk_buf accept = {0};
    nk_buf_append(&accept, exchange->ops->header(exchange, "Accept", &count));
    nk_buf_append_u8(&accept, '\0');
    enum nk_metrics_format format = nk_metrics_format_of_accept((const char *)accept.data);
    nk_buf_deinit(&accept);
    return format;
}

static void handle_request(void *ctx, struct nk_http_exchange *exchange)
{
    struct node_metrics *scraper = ctx;
    if (strcmp(exchange->path, path) != 0) {
        scraper->fallback.request(scraper->fallback.ctx, exchange);
        return;
    }
    /* Increment the count before checking `stopping`, so that the scrape thread cannot exit in
     * between. */
    size_t pending_count = atomic_fetch_add(&scraper->scrape_count, 1);
    if (atomic_load(&scraper->stopping) || pending_count >= NODE_METRICS_SCRAPES_MAX) {
        atomic_fetch_sub(&scraper->scrape_count, 1);

        /* Wake the scrape thread, because it may have seen the incremented count and postponed its
         * exit. */
        (void)curl_multi_wakeup(scraper->transfers);
        bool stopping = atomic_load(&scraper->stopping);
        exchange->ops->respond_error(
            exchange, stopping ? 503 : 429, stopping ? "UNAVAILABLE" : "RESOURCE_EXHAUSTED",
            stopping ? "the process is shutting down" : "OVERLOADED: too many concurrent scrapes",
            NULL, 0);
        return;
    }
    struct scrape *scrape = nk_alloc_zero(1, sizeof *scrape);
    scrape->exchange = exchange;
    scrape->format = negotiate_format(exchange);
    (void)nk_mpsc_push(&scraper->queue, &scrape->node);
    (void)curl_multi_wakeup(scraper->transfers);
}

static bool identify_client(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *scraper = ctx;
    return scraper->fallback.identify(scraper->fallback.ctx, exchange);
}

static bool authorize_request(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *scraper = ctx;
    return scraper->fallback.authorize(scraper->fallback.ctx, exchange);
}

static bool is_client_revoked(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *scraper = ctx;
    return scraper->fallback.is_revoked(scraper->fallback.ctx, exchange);
}

static void wait_for_users(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *scraper = ctx;
    scraper->fallback.wait(scraper->fallback.ctx, exchange);
}

struct nk_http_handler node_metrics_handler(struct node_metrics *scraper, struct gateway *gateway,
                                            struct nk_http_handler fallback)
{
    scraper->gateway = gateway;
    scraper->fallback = fallback;
    return (struct nk_http_handler){.begin = begin_request,
                                    .request = handle_request,
                                    .ctx = scraper,
                                    .identify = identify_client,
                                    .authorize = authorize_request,
                                    .is_revoked = is_client_revoked,
                                    .wait = wait_for_users};
}

/* ---- Scrape thread ---- */

static void *run_scrape_thread(void *ctx)
{
    struct node_metrics *scraper = ctx;
    while (true) {
        struct nk_mpsc_node *node = nk_mpsc_take_all(&scraper->queue);
        while (node != NULL) {
            struct scrape *scrape = NK_CONTAINER_OF(node, struct scrape, node);
            node = node->next;
            start_scrape(scraper, scrape);
        }
        int running;
        (void)curl_multi_perform(scraper->transfers, &running);
        collect_transfers(scraper);
        if (atomic_load(&scraper->stopping) && atomic_load(&scraper->scrape_count) == 0) {
            return NULL;
        }
        /* This returns immediately if curl_multi_wakeup has been called since the previous poll. */
        (void)curl_multi_poll(scraper->transfers, NULL, 0, IDLE_MS, NULL);
    }
}

static void start_scrape(struct node_metrics *scraper, struct scrape *scrape)
{
    for (size_t i = 1; i < ROLE_COUNT; i++) {
        char url[URL_BYTES_MAX];
        scrape->role_scrapes[i].scrape = scrape;
        if (format_metrics_url(scraper, roles[i], url)) {
            start_transfer(scraper, &scrape->role_scrapes[i], url);
        }
    }
    if (scrape->running == 0) {
        finish_scrape(scraper, scrape);
    }
}

/* Builds the metrics URL of a local process. Only the port comes from the advertised address,
 * because that address may be reachable only from outside. All processes of a node listen on the
 * same host. */
static bool format_metrics_url(struct node_metrics *scraper, const char *role,
                               char out_url[URL_BYTES_MAX])
{
    struct nk_config_address own_address;
    struct nk_config_address advertised;
    char address[NK_ADDRESS_BYTES_MAX + 1];
    if (!gateway_process_address(scraper->gateway, role, address) ||
        nk_config_address_parse(address, &advertised) != NK_OK ||
        nk_config_address_parse(gateway_config(scraper->gateway)->http_addr, &own_address) !=
            NK_OK) {
        return false;
    }

    /* For a wildcard address, use the IPv4 loopback, which also works when IPv6 is disabled. */
    bool is_wildcard = nk_config_host_is_any(own_address.host);
    (void)snprintf(out_url, URL_BYTES_MAX,
                   own_address.ipv6 && !is_wildcard ? "http://[%s]:%u%s" : "http://%s:%u%s",
                   is_wildcard ? "127.0.0.1" : own_address.host, advertised.port, path);
    return true;
}

static void start_transfer(struct node_metrics *scraper, struct role_scrape *role_scrape,
                           const char *url)
{
    CURL *transfer = curl_easy_init();
    NK_ASSERT(transfer != NULL);
    (void)curl_easy_setopt(transfer, CURLOPT_URL, url);

    /* Ignore proxy settings in the environment. */
    (void)curl_easy_setopt(transfer, CURLOPT_PROXY, "");
    (void)curl_easy_setopt(transfer, CURLOPT_NOSIGNAL, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_TIMEOUT_MS, NODE_METRICS_TIMEOUT_MS);
    (void)curl_easy_setopt(transfer, CURLOPT_FORBID_REUSE, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_FAILONERROR, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_HTTPHEADER,
                           scraper->headers[role_scrape->scrape->format]);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEFUNCTION, append_response_data);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEDATA, role_scrape);
    (void)curl_easy_setopt(transfer, CURLOPT_PRIVATE, role_scrape);
    CURLMcode result = curl_multi_add_handle(scraper->transfers, transfer);
    NK_ASSERT(result == CURLM_OK);
    role_scrape->scrape->running++;
}

/* Appends response data. Returning a short count makes libcurl abort the transfer. */
static size_t append_response_data(char *data, size_t size, size_t count, void *ctx)
{
    struct role_scrape *role_scrape = ctx;
    if (size * count > PAGE_BYTES_MAX - role_scrape->text.size) {
        return 0;
    }
    nk_buf_append(&role_scrape->text, nk_bytes_of(data, size * count));
    return size * count;
}

static void collect_transfers(struct node_metrics *scraper)
{
    int remaining;
    CURLMsg *message;
    while ((message = curl_multi_info_read(scraper->transfers, &remaining)) != NULL) {
        NK_ASSERT(message->msg == CURLMSG_DONE);
        CURL *transfer = message->easy_handle;
        bool succeeded = message->data.result == CURLE_OK;
        struct role_scrape *role_scrape = NULL;
        (void)curl_easy_getinfo(transfer, CURLINFO_PRIVATE, &role_scrape);
        struct scrape *scrape = role_scrape->scrape;
        role_scrape->complete =
            succeeded && nk_metrics_page_valid(nk_buf_bytes(&role_scrape->text), scrape->format);
        (void)curl_multi_remove_handle(scraper->transfers, transfer);
        curl_easy_cleanup(transfer);
        scrape->running--;
        if (scrape->running == 0) {
            finish_scrape(scraper, scrape);
        }
    }
}

/* Merges the results and sends the response. The gateway's metrics are rendered last, because they
 * include norikv_role_up. */
static void finish_scrape(struct node_metrics *scraper, struct scrape *scrape)
{
    struct nk_bytes texts[ROLE_COUNT];
    size_t count = 1;
    scrape->role_scrapes[0].complete = true;
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_gauge_set(&scraper->up[i], scrape->role_scrapes[i].complete);
        if (i > 0 && scrape->role_scrapes[i].complete) {
            texts[count++] = nk_buf_bytes(&scrape->role_scrapes[i].text);
        }
    }
    nk_registry_render(scraper->metrics, scrape->format, &scrape->role_scrapes[0].text);
    texts[0] = nk_buf_bytes(&scrape->role_scrapes[0].text);
    struct nk_buf body = {0};
    nk_metrics_merge(texts, count, scrape->format, &body);
    const struct nk_http_response response = {
        .status = 200,
        .content_type = nk_metrics_content_type(scrape->format),
        .body = nk_buf_bytes(&body),
    };
    scrape->exchange->ops->respond(scrape->exchange, &response);
    nk_buf_deinit(&body);
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_buf_deinit(&scrape->role_scrapes[i].text);
    }
    nk_free(scrape);
    atomic_fetch_sub(&scraper->scrape_count, 1);
}
