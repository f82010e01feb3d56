#include "services/ctl/scanner.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/ctl/client/clock.h"
#include "services/ctl/progress.h"

/* The gateway reduces a page size that exceeds its own limit. */
#define PAGE_ITEMS        ((uint64_t)10000)

/* The arena holds the values of one page and the structs of its items. */
#define ARENA_CHUNK_BYTES ((size_t)(256 * NK_KIB))
#define ARENA_BYTES_MAX   (4 * NK_RESPONSE_BYTES_MAX)

enum scanner_state {
    /* A request is outstanding. */
    SCANNER_RUNNING,
    SCANNER_FINISHED,
    SCANNER_FAILED,
};

struct ctl_scanner {
    enum scanner_state state;
    struct client client;
    struct client_pipeline *pipeline;
    struct nk_arena arena;

    /* The outstanding request, and the memory of its page token. */
    Norikv__V1__ScanRequest request;
    struct nk_buf token;

    /* The number of keys that may still be returned. */
    uint64_t remaining;
    char error[CLIENT_ERROR_BYTES_MAX];
};

static const struct client_method scan_method = {
    .path = "/norikv.v1.Kv/Scan",
    .response = &norikv__v1__scan_response__descriptor,
};

static void request_page(struct ctl_scanner *scanner, struct nk_bytes token)
{
    nk_buf_clear(&scanner->token);
    nk_buf_append(&scanner->token, token);
    scanner->request.page_token = (ProtobufCBinaryData){scanner->token.size, scanner->token.data};
    scanner->request.limit = (uint32_t)nk_min_u64(scanner->remaining, PAGE_ITEMS);
    client_pipeline_send(scanner->pipeline, &scanner->request.base);
}

struct ctl_scanner *ctl_scanner_open(const struct ctl_common *common,
                                     const Norikv__V1__ScanRequest *request, uint64_t limit)
{
    struct ctl_scanner *scanner = nk_alloc_zero(1, sizeof *scanner);
    nk_arena_init(&scanner->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    scanner->client = ctl_bulk_client(common, &scanner->arena);
    scanner->pipeline = client_pipeline_open(&scanner->client, &scan_method);
    scanner->request = *request;
    scanner->remaining = limit != 0 ? limit : UINT64_MAX;
    request_page(scanner, (struct nk_bytes){0});
    return scanner;
}

/* Returns the response to the outstanding request, or NULL if it fails despite retries. */
static const Norikv__V1__ScanResponse *receive_page(struct ctl_scanner *scanner)
{
    struct nk_text reason;
    nk_text_init(&reason, scanner->error, sizeof scanner->error);
    uint64_t started_us = ctl_now_us();
    ProtobufCMessage *response = NULL;
    enum client_result result = client_pipeline_receive(scanner->pipeline, &response, &reason);
    uint64_t elapsed_ms = (ctl_now_us() - started_us) / NK_US_PER_MS;
    if (client_result_is_transient(result) && elapsed_ms < scanner->client.timeout_ms) {
        struct client client = scanner->client;
        client.timeout_ms -= elapsed_ms;
        nk_arena_reset(&scanner->arena);
        result = client_call(&client, &scan_method, &scanner->request.base, &response, &reason);
    }
    return result == CLIENT_OK ? (const Norikv__V1__ScanResponse *)response : NULL;
}

const Norikv__V1__ScanResponse *ctl_scanner_next(struct ctl_scanner *scanner)
{
    if (scanner->state != SCANNER_RUNNING) {
        return NULL;
    }
    nk_arena_reset(&scanner->arena);
    const Norikv__V1__ScanResponse *page = receive_page(scanner);
    if (page == NULL) {
        scanner->state = SCANNER_FAILED;
        return NULL;
    }

    /* The address is evidently correct, so refused connections now indicate a restart. */
    scanner->client.connect_ms = scanner->client.timeout_ms;
    scanner->remaining -= nk_min_u64(page->n_items, scanner->remaining);
    if (page->next_page_token.len > 0 && scanner->remaining > 0) {
        request_page(scanner, nk_bytes_of_binary(page->next_page_token));
    } else {
        scanner->state = SCANNER_FINISHED;
    }
    return page;
}

bool ctl_scanner_close(struct ctl_scanner **scanner_pointer, const char *command)
{
    struct ctl_scanner *scanner = *scanner_pointer;
    bool failed = scanner->state == SCANNER_FAILED;
    if (failed) {
        (void)ctl_fail(command, scanner->error);
    }
    client_pipeline_close(&scanner->pipeline);
    nk_arena_deinit(&scanner->arena);
    nk_buf_deinit(&scanner->token);
    nk_free(scanner);
    *scanner_pointer = NULL;
    return !failed;
}

/* An export omits the versions, because they have no meaning in another cluster. */
static void format_exported_item(const Norikv__V1__KeyValue *item, struct nk_buf *out)
{
    Norikv__V1__KeyValue exported = *item;
    exported.version = NULL;
    struct nk_json json;
    nk_json_init(&json, out);
    nk_data_json_write(&json, &exported.base, 0);
    nk_buf_append_u8(out, '\n');
}

bool ctl_list_keys(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request,
                   const struct ctl_listing *listing, uint64_t *out_count)
{
    struct ctl_progress progress;
    ctl_progress_init(&progress, "Exported", true);
    struct ctl_scanner *scanner = ctl_scanner_open(&command->common, request, listing->limit);
    struct nk_buf output = {0};
    int write_error = 0;
    *out_count = 0;
    const Norikv__V1__ScanResponse *page;
    while (write_error == 0 && (page = ctl_scanner_next(scanner)) != NULL) {
        nk_buf_clear(&output);
        for (size_t i = 0; i < page->n_items; i++) {
            /* Import reads only signed 64-bit numbers. The limit is 292 million years. */
            Norikv__V1__KeyValue *item = page->items[i];
            item->ttl_ms = nk_min_u64(item->ttl_ms, INT64_MAX);
            if (listing->is_export) {
                format_exported_item(item, &output);
            } else {
                ctl_kv_format_item(command, item, request->keys_only, &output);
            }
        }
        write_error = ctl_write_output(nk_buf_bytes(&output));
        *out_count += page->n_items;
        if (listing->is_export) {
            ctl_progress_update(&progress, *out_count, -1);
        }
    }
    ctl_progress_clear(&progress);
    nk_buf_deinit(&output);
    if (write_error != 0) {
        (void)ctl_fail_output(command->name, write_error);
    }
    return ctl_scanner_close(&scanner, command->name) && write_error == 0;
}

bool ctl_count_keys(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request,
                    uint64_t *out_count)
{
    Norikv__V1__ScanRequest keys_only = *request;
    keys_only.keys_only = true;
    struct ctl_progress progress;
    ctl_progress_init(&progress, "Counted", false);
    struct ctl_scanner *scanner = ctl_scanner_open(&command->common, &keys_only, 0);
    uint64_t count = 0;
    for (const Norikv__V1__ScanResponse *page; (page = ctl_scanner_next(scanner)) != NULL;) {
        count += page->n_items;
        ctl_progress_update(&progress, count, -1);
    }
    ctl_progress_clear(&progress);
    *out_count = count;
    return ctl_scanner_close(&scanner, command->name);
}
