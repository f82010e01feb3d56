/* Scans ranges of items (items.h) page by page, through a random gateway for each page.
 *
 * Each key that a page returns is checked as a read that started with the request for that page. A
 * key that the scan passes without returning it is checked as a read that found nothing. That read
 * started with the page that returned the preceding key, because the position of a page token is
 * hidden from the client. */

#include "tests/sim/cluster/data_api/actor.h"
#include "tests/sim/cluster/data_api/items.h"

#define SEGMENTS_MAX 3

struct scanner {
    struct actor actor;

    /* Set while a scan is in progress. */
    bool scanning;

    /* Set if the scan is the one that verifies all items in PHASE_VERIFY. */
    bool is_final;
    bool stale;
    struct item_range range;
    Norikv__V1__ScanRequest request;
    struct nk_buf page_token;
    struct sim_process *previous_gateway;
    struct read_start page_start;

    /* The number of items, in scan order, that the current segment has passed, and the start of the
     * page that returned the last of them. */
    size_t passed;
    struct read_start gap_start;

    /* For each item, whether any segment has returned it, and whether any segment was entitled to
     * omit it. The client cannot know to which segment a key belongs. */
    bool returned[ITEMS_MAX];
    bool may_be_missing[ITEMS_MAX];
};

/* Returns the number of the item at `position` in scan order. The function is its own inverse. */
static size_t in_scan_order(const struct scanner *scanner, size_t position)
{
    return scanner->request.reverse ? scanner->actor.api->items->count - 1 - position : position;
}

static void fail_scan(const struct scanner *scanner, const char *key, const char *defect)
{
    const Norikv__V1__ScanRequest *request = &scanner->request;
    char prefix[32];
    struct nk_text text;
    nk_text_init(&text, prefix, sizeof prefix);
    nk_text_add_escaped(&text, nk_bytes_of_binary(request->range->prefix));
    sim_fail(scanner->actor.api->world, SIM_CHECK_SCAN,
             "%s %s (prefix %s, limit %u, %s, segment %u of %u)", key, defect, prefix,
             request->limit, request->reverse ? "reverse" : "forward", request->segment,
             request->total_segments);
}

/* ---- Requests ---- */

static void start_scan(struct scanner *scanner)
{
    struct data_api *api = scanner->actor.api;
    Norikv__V1__ScanRequest *request = &scanner->request;
    scanner->scanning = true;
    scanner->is_final = api->phase == PHASE_VERIFY;
    scanner->stale = !scanner->is_final && data_api_chance(api, 10);
    items_draw_range(api, scanner->is_final, &scanner->range);
    norikv__v1__scan_request__init(request);
    request->range = &scanner->range.message;
    request->reverse = data_api_chance(api, 50);
    request->keys_only = data_api_chance(api, 20);
    if (data_api_chance(api, 25)) {
        request->total_segments = (uint32_t)nk_prng_between(
            api->prng, 1, nk_min_u64(SEGMENTS_MAX, api->world->config.cluster.total_shards));
    }
    memset(scanner->returned, 0, sizeof scanner->returned);
    memset(scanner->may_be_missing, 0, sizeof scanner->may_be_missing);
}

static void request_page(struct scanner *scanner)
{
    struct data_api *api = scanner->actor.api;
    Norikv__V1__ScanRequest *request = &scanner->request;
    request->limit =
        (uint32_t)nk_prng_below(api->prng, data_api_chance(api, 50) ? 8 : api->items->count / 2);
    request->page_token = field_of_bytes(nk_buf_bytes(&scanner->page_token));
    request->consistency =
        scanner->stale ? message_text(api, "stale_ok") : message_consistency(api);
    scanner->page_start = scanner->stale ? (struct read_start){0} : items_start_read(api);
    if (scanner->page_token.size == 0) {
        scanner->passed = 0;
        scanner->gap_start = scanner->page_start;
    }
    scanner->previous_gateway = scanner->actor.gateway;
    actor_send(&scanner->actor, GATEWAY_OP_SCAN, &request->base, RETRY_READ);
}

static void step_scanner(struct actor *actor)
{
    struct scanner *scanner = (struct scanner *)actor;
    enum data_api_phase phase = actor->api->phase;
    if (!scanner->scanning &&
        (phase == PHASE_LOAD || (phase == PHASE_VERIFY && !actor->verified))) {
        start_scan(scanner);
    }
    if (scanner->scanning) {
        request_page(scanner);
    }
}

/* ---- Responses ---- */

/* Records that the current segment has omitted all items before `limit` that it has not passed. */
static void pass_items(struct scanner *scanner, size_t limit)
{
    struct data_api *api = scanner->actor.api;
    for (; scanner->passed < limit; scanner->passed++) {
        size_t number = in_scan_order(scanner, scanner->passed);
        struct item *item = &api->items->list[number];
        if (!nk_key_range_contains(scanner->range.bounds, item->key) ||
            item_check_read(api, item, scanner->gap_start, 0) != NULL) {
            continue;
        }
        scanner->may_be_missing[number] = true;

        /* A key that a scan has seen expire must not reappear in a later scan. */
        struct change *last = item_last_change(item);
        if (scanner->request.total_segments <= 1 &&
            last->acknowledged < scanner->gap_start.timestamp) {
            change_record_expiry(api, last);
        }
    }
}

static void check_returned_key(struct scanner *scanner, const Norikv__V1__KeyValue *kv)
{
    struct data_api *api = scanner->actor.api;
    struct item *item = items_find(api->items, nk_bytes_of_binary(kv->key));
    if (item == NULL || !nk_key_range_contains(scanner->range.bounds, item->key)) {
        fail_scan(scanner, item != NULL ? item->name : "a key", "is outside the range");
        return;
    }
    size_t number = (size_t)(item - api->items->list);
    if (scanner->returned[number] || in_scan_order(scanner, number) < scanner->passed) {
        fail_scan(scanner, item->name, "is repeated or out of order");
        return;
    }
    pass_items(scanner, in_scan_order(scanner, number));
    scanner->passed++;
    scanner->gap_start = scanner->page_start;
    scanner->returned[number] = true;
    size_t position = item_identify(item, kv, false, scanner->request.keys_only);
    const char *defect = position == 0 ? "has a version or a value that was never written"
                                       : item_check_read(api, item, scanner->page_start, position);
    if (defect != NULL) {
        fail_scan(scanner, item->name, defect);
    }
}

/* Checks that no key is missing after the last page of the last segment. */
static void finish_scan(struct scanner *scanner)
{
    struct data_api *api = scanner->actor.api;
    for (size_t i = 0; i < api->items->count; i++) {
        const struct item *item = &api->items->list[i];
        if (nk_key_range_contains(scanner->range.bounds, item->key) && !scanner->returned[i] &&
            !scanner->may_be_missing[i]) {
            fail_scan(scanner, item->name, "is missing");
        }
    }
    data_api_count(api, scanner->request.reverse ? EVENT_SCAN_REVERSE : EVENT_SCAN_FORWARD);
    scanner->scanning = false;
    scanner->actor.verified = scanner->is_final;
}

static void finish_page(struct actor *actor, enum outcome outcome, const void *message)
{
    struct scanner *scanner = (struct scanner *)actor;
    struct data_api *api = actor->api;
    const Norikv__V1__ScanResponse *response = message;
    Norikv__V1__ScanRequest *request = &scanner->request;
    if (outcome != OUTCOME_OK || response->is_snapshot) {
        fail_scan(scanner, "a page", "involves a snapshot that was not requested");
        return;
    }
    if (scanner->page_token.size > 0 && actor->gateway != scanner->previous_gateway) {
        data_api_count(api, EVENT_SCAN_CHANGED_GATEWAY);
    }
    if (request->limit != 0 && response->n_items > request->limit) {
        fail_scan(scanner, "a page", "has too many items");
    }
    for (size_t i = 0; i < response->n_items; i++) {
        check_returned_key(scanner, response->items[i]);
    }
    nk_buf_clear(&scanner->page_token);
    nk_buf_append(&scanner->page_token, nk_bytes_of_binary(response->next_page_token));
    if (scanner->page_token.size > 0) {
        return;
    }
    pass_items(scanner, api->items->count);
    if (request->segment + 1 < request->total_segments) {
        data_api_count(api, EVENT_SCAN_SEGMENT);
        request->segment++;
    } else {
        finish_scan(scanner);
    }
}

static void close_scanner(struct actor *actor)
{
    nk_buf_deinit(&((struct scanner *)actor)->page_token);
}

static const struct actor_ops scanner_ops = {
    .name = "scanner",
    .step = step_scanner,
    .finish = finish_page,
    .close = close_scanner,
};

void scanners_open(struct data_api *api)
{
    uint64_t count = nk_prng_between(api->prng, 1, 2);
    uint64_t think_us_max = data_api_draw_think_us(api, count);
    for (uint64_t i = 0; i < count; i++) {
        (void)actor_open(api, &scanner_ops, sizeof(struct scanner), think_us_max);
    }
}
