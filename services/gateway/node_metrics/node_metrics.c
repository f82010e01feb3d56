#include "services/gateway/node_metrics/node_metrics.h"

#include <curl/curl.h>
#include <pthread.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/config/config.h"

#define PAGE_BYTES_MAX ((size_t)(64 * NK_MIB)) /* of one process */
#define URL_BYTES_MAX  ((size_t)512)
#define IDLE_MS        60000

static const char path[] = "/metrics";

/* The processes that norikv-server starts, this one first. */
static const char *const roles[] = {"gateway", "shardhost", "gossip", "admin"};

#define ROLE_COUNT NK_COUNT_OF(roles)

struct node_metrics {
    struct nk_registry *metrics;
    struct gateway *gateway;
    struct nk_http_handler others;
    struct nk_gauge up[ROLE_COUNT]; /* as the last page found it */
    pthread_t thread;
    struct nk_mpsc asked; /* struct page: from the HTTP thread to ours */
    _Atomic size_t page_count;
    _Atomic bool ended;
    struct curl_slist *headers[2]; /* by enum nk_metrics_format */
    CURLM *transfers;
};

/* One transfer: the metrics of another process. */
struct part {
    struct page *page;
    CURL *transfer;
    struct nk_buf text;
    bool whole;
};

/* One request for /metrics, until it is answered. */
struct page {
    struct nk_mpsc_node node;
    struct nk_http_exchange *exchange;
    enum nk_metrics_format format;
    struct part parts[ROLE_COUNT]; /* [0], the gateway's own, has no transfer */
    size_t running;                /* transfers */
};

static void *run(void *ctx);
static void begin_page(struct node_metrics *front, struct page *page);
static bool write_url(struct node_metrics *front, const char *role, char out_url[URL_BYTES_MAX]);
static void begin_transfer(struct node_metrics *front, struct part *part, const char *url);
static size_t take_bytes(char *data, size_t size, size_t count, void *ctx);
static void end_transfers(struct node_metrics *front);
static void end_page(struct node_metrics *front, struct page *page);

void node_metrics_open(struct nk_registry *metrics, const char *token,
                       struct node_metrics **out_front)
{
    struct node_metrics *front = nk_alloc_zero(1, sizeof *front);
    front->metrics = metrics;
    nk_mpsc_init(&front->asked);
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
    int error = pthread_create(&front->thread, NULL, run, front);
    NK_ASSERT(error == 0);
    *out_front = front;
}

void node_metrics_stop(struct node_metrics *front)
{
    if (front == NULL || atomic_exchange(&front->ended, true)) {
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

/* ---- The HTTP thread ---- */

static bool begin(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct node_metrics *front = ctx;
    if (strcmp(exchange->path, path) != 0) {
        return front->others.begin(front->others.ctx, exchange, out_body_max);
    }
    if (strcmp(exchange->method, "GET") != 0 && strcmp(exchange->method, "HEAD") != 0) {
        static const struct nk_http_field allow = {"Allow", "GET, HEAD"};
        exchange->ops->answer_error(exchange, 405, "UNIMPLEMENTED", "only GET and HEAD", &allow, 1);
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

static void request(void *ctx, struct nk_http_exchange *exchange)
{
    struct node_metrics *front = ctx;
    if (strcmp(exchange->path, path) != 0) {
        front->others.request(front->others.ctx, exchange);
        return;
    }
    /* Counted before looking at `ended`, so that the thread does not end in between. */
    size_t before = atomic_fetch_add(&front->page_count, 1);
    if (atomic_load(&front->ended) || before >= NODE_METRICS_SCRAPES_MAX) {
        atomic_fetch_sub(&front->page_count, 1);
        (void)curl_multi_wakeup(front->transfers); /* the thread may have seen this page counted */
        bool ended = atomic_load(&front->ended);
        exchange->ops->answer_error(
            exchange, ended ? 503 : 429, ended ? "UNAVAILABLE" : "RESOURCE_EXHAUSTED",
            ended ? "the process is stopping" : "OVERLOADED: too many requests for metrics", NULL,
            0);
        return;
    }
    struct page *page = nk_alloc_zero(1, sizeof *page);
    page->exchange = exchange;
    page->format = format_of(exchange);
    (void)nk_mpsc_push(&front->asked, &page->node);
    (void)curl_multi_wakeup(front->transfers);
}

static bool admits(void *ctx, struct nk_http_exchange *exchange)
{
    const struct node_metrics *front = ctx;
    return front->others.admits(front->others.ctx, exchange);
}

struct nk_http_handler node_metrics_handler(struct node_metrics *front, struct gateway *gateway,
                                            struct nk_http_handler others)
{
    front->gateway = gateway;
    front->others = others;
    return (struct nk_http_handler){begin, request, front, admits};
}

/* ---- The thread ---- */

static void *run(void *ctx)
{
    struct node_metrics *front = ctx;
    while (true) {
        struct nk_mpsc_node *node = nk_mpsc_take_all(&front->asked);
        while (node != NULL) {
            struct page *page = NK_CONTAINER_OF(node, struct page, node);
            node = node->next;
            begin_page(front, page);
        }
        int running;
        (void)curl_multi_perform(front->transfers, &running);
        end_transfers(front);
        if (atomic_load(&front->ended) && atomic_load(&front->page_count) == 0) {
            return NULL;
        }
        /* Returns at once if curl_multi_wakeup was called since the last time. */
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
        end_page(front, page);
    }
}

/* All processes of the node listen at the same host.  What another process tells the cluster may be
 * an address that is only reachable from outside, so only its port is taken from there. */
static bool write_url(struct node_metrics *front, const char *role, char out_url[URL_BYTES_MAX])
{
    struct nk_config_address own;
    struct nk_config_address told;
    char address[NK_ADDRESS_BYTES_MAX + 1];
    if (!gateway_process_address(front->gateway, role, address) ||
        nk_config_address_parse(address, &told) != NK_OK ||
        nk_config_address_parse(gateway_config(front->gateway)->http_addr, &own) != NK_OK) {
        return false;
    }
    bool any = nk_config_host_is_any(own.host); /* also where IPv6 is off */
    (void)snprintf(out_url, URL_BYTES_MAX, own.ipv6 && !any ? "http://[%s]:%u%s" : "http://%s:%u%s",
                   any ? "127.0.0.1" : own.host, told.port, path);
    return true;
}

static void begin_transfer(struct node_metrics *front, struct part *part, const char *url)
{
    CURL *transfer = curl_easy_init();
    NK_ASSERT(transfer != NULL);
    (void)curl_easy_setopt(transfer, CURLOPT_URL, url);
    (void)curl_easy_setopt(transfer, CURLOPT_PROXY, ""); /* not that of the environment */
    (void)curl_easy_setopt(transfer, CURLOPT_NOSIGNAL, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_TIMEOUT_MS, NODE_METRICS_TIMEOUT_MS);
    (void)curl_easy_setopt(transfer, CURLOPT_FORBID_REUSE, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_FAILONERROR, 1L);
    (void)curl_easy_setopt(transfer, CURLOPT_HTTPHEADER, front->headers[part->page->format]);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEFUNCTION, take_bytes);
    (void)curl_easy_setopt(transfer, CURLOPT_WRITEDATA, part);
    (void)curl_easy_setopt(transfer, CURLOPT_PRIVATE, part);
    CURLMcode failed = curl_multi_add_handle(front->transfers, transfer);
    NK_ASSERT(failed == CURLM_OK);
    part->transfer = transfer;
    part->page->running++;
}

/* Taking less than what there is ends the transfer. */
static size_t take_bytes(char *data, size_t size, size_t count, void *ctx)
{
    struct part *part = ctx;
    if (size * count > PAGE_BYTES_MAX - part->text.size) {
        return 0;
    }
    nk_buf_append(&part->text, nk_bytes_of(data, size * count));
    return size * count;
}

static void end_transfers(struct node_metrics *front)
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
        part->whole = done && nk_metrics_page_valid(nk_buf_bytes(&part->text), page->format);
        (void)curl_multi_remove_handle(front->transfers, transfer);
        curl_easy_cleanup(transfer);
        page->running--;
        if (page->running == 0) {
            end_page(front, page);
        }
    }
}

/* The gateway's own part is rendered last, when it is known who is up. */
static void end_page(struct node_metrics *front, struct page *page)
{
    struct nk_bytes texts[ROLE_COUNT];
    size_t count = 1;
    page->parts[0].whole = true;
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_gauge_set(&front->up[i], page->parts[i].whole);
        if (i > 0 && page->parts[i].whole) {
            texts[count++] = nk_buf_bytes(&page->parts[i].text);
        }
    }
    nk_registry_render(front->metrics, page->format, &page->parts[0].text);
    texts[0] = nk_buf_bytes(&page->parts[0].text);
    struct nk_buf body = {0};
    nk_metrics_merge(texts, count, page->format, &body);
    const struct nk_http_answer answer = {
        .status = 200,
        .content_type = nk_metrics_content_type(page->format),
        .body = nk_buf_bytes(&body),
    };
    page->exchange->ops->answer(page->exchange, &answer);
    nk_buf_deinit(&body);
    for (size_t i = 0; i < ROLE_COUNT; i++) {
        nk_buf_deinit(&page->parts[i].text);
    }
    nk_free(page);
    atomic_fetch_sub(&front->page_count, 1);
}
