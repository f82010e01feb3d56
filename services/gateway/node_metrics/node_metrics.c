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
    struct nk_http_handler others;

    /* Whether each process responded to the latest scrape. */
    struct nk_gauge up[ROLE_COUNT];
    pthread_t thread;

    /* Passes struct page objects from the HTTP thread to the scrape thread. */
    struct nk_mpsc queue;
    _Atomic size_t page_count;
    _Atomic bool stopping;

    /* Indexed by enum nk_metrics_format. */
    struct curl_slist *headers[2];
    CURLM *transfers;
};

/* The scrape of one process. */
struct part {
    struct page *page;
    CURL *transfer;
    struct nk_buf text;
    bool complete;
};

/* A pending request for /metrics. */
struct page {
    struct nk_mpsc_node node;
    struct nk_http_exchange *exchange;
    enum nk_metrics_format format;

    /* Element 0 holds the gateway's own metrics and has no transfer. */
    struct part parts[ROLE_COUNT];

    /* The number of transfers in progress. */
    size_t running;
};

static void *run_scrape_thread(void *ctx);
static void begin_page(struct node_metrics *front, struct page *page);
static bool write_url(struct node_metrics *front, const char *role, char out_url[URL_BYTES_MAX]);
static void begin_transfer(struct node_metrics *front, struct part *part, const char *url);
static size_t append_response_data(char *data, size_t size, size_t count, void *ctx);
static void collect_transfers(struct node_metrics *front);
static void finish_page(struct node_metrics *front, struct page *page);

void node_metrics_open(struct nk_registry *metrics, const char *token,
                       struct node_metrics **out_front)
{
    struct node_metrics *front = nk_alloc_zero(1, sizeof *front);
    front->metrics = metrics;
    nk_mpsc_init(&front->queue);
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_role_up",
            .help = "1 if the metrics of this process of the node are on the page.",
            .labels = {{"role", roles[i]}},
        };
        (void)nk_registry_add_gauge(metrics, &metric, &front->up[i]);
    }
    CURLcode failed = curl_global_init(CURL_GLOBAL_NOTHING);
    NK_ASSERT(failed == CURLE_OK);
    front->transfers = curl_multi_init();
    for (size_t format = 0; format < NK_COUNT_OF(front->headers); format++) {
        char line[64 + NK_TOKEN_SIZE];
        (void)snprintf(line, sizeof line, "Accept: %s",
                       nk_metrics_content_type((enum nk_metrics_format)format));
        front->headers[format] = curl_slist_append(NULL, line);
        if (token != NULL) {
            (void)snprintf(line, sizeof line, "Authorization: Bearer %s", token);
            front->headers[format] = curl_slist_append(front->headers[format], line);
        }
        NK_ASSERT(front->headers[format] != NULL);
    }
    NK_ASSERT(front->transfers != NULL);
    int error = pthread_create(&front->thread, NULL, run_scrape_thread, front);
    NK_ASSERT(error == 0);
    *out_front = front;
}

void node_metrics_stop(struct node_metrics *front)
{
    if (front == NULL || atomic_exchange(&front->stopping, true)) {
        return;
    }
    (void)curl_multi_wakeup(front->transfers);
    int error = pthread_join(front->thread, NULL);
    NK_ASSERT(error == 0);
}

void node_metrics_close(struct node_metrics **front_p)
{
    if (front_p == NULL || *front_p == NULL) {
        return;
    }
    struct node_metrics *front = *front_p;
    node_metrics_stop(front);
    NK_ASSERT(front->page_count == 0);
    (void)curl_multi_cleanup(front->transfers);
    for (size_t format = 0; format < NK_COUNT_OF(front->headers); format++) {
        curl_slist_free_all(front->headers[format]);
    }
    curl_global_cleanup();
    nk_free(front);
    *front_p = NULL;
}

/* ---- HTTP thread ---- */

static bool begin_request(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct node_metrics *front = ctx;
    if (strcmp(exchange->path, path) != 0) {
        return front->others.begin(front->others.ctx, exchange, out_body_max);
    }
    if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
        static const struct nk_http_field allow = {"Allow", "GET, HEAD"};
        exchange->ops->respond_error(exchange, 405, "UNIMPLEMENTED", "only GET and HEAD", &allow,
                                     1);
    }
    return true;
}

static enum nk_metrics_format format_of(struct nk_http_exchange *exchange)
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
    struct node_metrics *front = ctx;
    if (strcmp(exchange->path, path) != 0) {
        front->others.request(front->others.ctx, exchange);
        return;
    }
    /* Increment the count before checking `stopping`, so that the scrape thread cannot exit in
     * between. */
    size_t before = atomic_fetch_add(&front->page_count, 1);
    if (atomic_load(&front->stopping) || before >= NODE_METRICS_SCRAPES_MAX) {
        atomic_fetch_sub(&front->page_count, 1);

        /* Wake the scrape thread, because it may have seen the incremented count and postponed its
         * exit. */
        (void)curl_multi_wakeup(front->transfers);
        bool stopping = atomic_load(&front->stopping);
        exchange->ops->respond_error(
            exchange, stopping ? 503 : 429, stopping ? "UNAVAILABLE" : "RESOURCE_EXHAUSTED",
            stopping ? "the process is stopping" : "OVERLOADED: too many requests for metrics",
            NULL, 0);
        return;
    }
    struct page *page = nk_alloc_zero(1, sizeof *page);
    page->exchange = exchange;
    page->format = format_of(exchange);
    (void)nk_mpsc_push(&front->queue, &page->node);
    (void)curl_multi_wakeup(front->transfers);
}

static bool authorize_request(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *front = ctx;
    return front->others.admits(front->others.ctx, exchange);
}

struct nk_http_handler node_metrics_handler(struct node_metrics *front, struct gateway *gateway,
                                            struct nk_http_handler others)
{
    front->gateway = gateway;
    front->others = others;
    return (struct nk_http_handler){begin_request, handle_request, front, authorize_request};
}

/* ---- Scrape thread ---- */

static void *run_scrape_thread(void *ctx)
{
    struct node_metrics *front = ctx;
    while (true) {
        struct nk_mpsc_node *node = nk_mpsc_take_all(&front->queue);
        while (node != NULL) {
            struct page *page = NK_CONTAINER_OF(node, struct page, node);
            node = node->next;
            begin_page(front, page);
        }
        int running;
        (void)curl_multi_perform(front->transfers, &running);
        collect_transfers(front);
        if (atomic_load(&front->stopping) && atomic_load(&front->page_count) == 0) {
            return NULL;
        }
        /* This returns immediately if curl_multi_wakeup has been called since the previous poll. */
        (void)curl_multi_poll(front->transfers, NULL, 0, IDLE_MS, NULL);
    }
}

static void begin_page(struct node_metrics *front, struct page *page)
{
    for (size_t i = 1; i < ROLE_COUNT; i++) {
        char url[URL_BYTES_MAX];
        page->parts[i].page = page;
        if (write_url(front, roles[i], url)) {
            begin_transfer(front, &page->parts[i], url);
        }
    }
    if (page->running == 0) {
        finish_page(front, page);
    }
}

/* Builds the metrics URL of a local process. Only the port comes from the advertised address,
 * because that address may be reachable only from outside. All processes of a node listen on the
 * same host. */
static bool write_url(struct node_metrics *front, const char *role, char out_url[URL_BYTES_MAX])
{
    struct nk_config_address own;
    struct nk_config_address advertised;
    char address[NK_ADDRESS_BYTES_MAX + 1];
    if (!gateway_process_address(front->gateway, role, address) ||
        nk_config_address_parse(address, &advertised) != NK_OK ||
        nk_config_address_parse(gateway_config(front->gateway)->http_addr, &own) != NK_OK) {
        return false;
    }

    /* For a wildcard address, use the IPv4 loopback, which also works when IPv6 is disabled. */
    bool any = nk_config_host_is_any(own.host);
    (void)snprintf(out_url, URL_BYTES_MAX, own.ipv6 && !any ? "http://[%s]:%u%s" : "http://%s:%u%s",
                   any ? "127.0.0.1" : own.host, advertised.port, path);
    return true;
}

static void begin_transfer(struct node_metrics *front, struct part *part, const char *url)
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
    (void)curl_easy_setopt(transfer, CURLOPT_HTTPHEADER, front->headers[part->page->format]);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEFUNCTION, append_response_data);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEDATA, part);
    (void)curl_easy_setopt(transfer, CURLOPT_PRIVATE, part);
    CURLMcode failed = curl_multi_add_handle(front->transfers, transfer);
    NK_ASSERT(failed == CURLM_OK);
    part->transfer = transfer;
    part->page->running++;
}

/* Appends response data. Returning a short count makes libcurl abort the transfer. */
static size_t append_response_data(char *data, size_t size, size_t count, void *ctx)
{
    struct part *part = ctx;
    if (size * count > PAGE_BYTES_MAX - part->text.size) {
        return 0;
    }
    nk_buf_append(&part->text, nk_bytes_of(data, size * count));
    return size * count;
}

static void collect_transfers(struct node_metrics *front)
{
    int left;
    CURLMsg *message;
    while ((message = curl_multi_info_read(front->transfers, &left)) != NULL) {
        NK_ASSERT(message->msg == CURLMSG_DONE);
        CURL *transfer = message->easy_handle;
        bool done = message->data.result == CURLE_OK;
        struct part *part = NULL;
        (void)curl_easy_getinfo(transfer, CURLINFO_PRIVATE, &part);
        struct page *page = part->page;
        part->complete = done && nk_metrics_page_valid(nk_buf_bytes(&part->text), page->format);
        (void)curl_multi_remove_handle(front->transfers, transfer);
        curl_easy_cleanup(transfer);
        page->running--;
        if (page->running == 0) {
            finish_page(front, page);
        }
    }
}

/* Merges the results and sends the response. The gateway's metrics are rendered last, because they
 * include norikv_role_up. */
static void finish_page(struct node_metrics *front, struct page *page)
{
    struct nk_bytes texts[ROLE_COUNT];
    size_t count = 1;
    page->parts[0].complete = true;
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_gauge_set(&front->up[i], page->parts[i].complete);
        if (i > 0 && page->parts[i].complete) {
            texts[count++] = nk_buf_bytes(&page->parts[i].text);
        }
    }
    nk_registry_render(front->metrics, page->format, &page->parts[0].text);
    texts[0] = nk_buf_bytes(&page->parts[0].text);
    struct nk_buf body = {0};
    nk_metrics_merge(texts, count, page->format, &body);
    const struct nk_http_response answer = {
        .status = 200,
        .content_type = nk_metrics_content_type(page->format),
        .body = nk_buf_bytes(&body),
    };
    page->exchange->ops->respond(page->exchange, &answer);
    nk_buf_deinit(&body);
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_buf_deinit(&page->parts[i].text);
    }
    nk_free(page);
    atomic_fetch_sub(&front->page_count, 1);
}
