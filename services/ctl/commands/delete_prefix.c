#include "delete_prefix.h"

#include <stdio.h>

#include "common/data_json/data_json.h"

#include "services/ctl/client/batcher.h"
#include "services/ctl/confirm.h"
#include "services/ctl/progress.h"
#include "services/ctl/scanner.h"

struct deletion {
    const char *name;
    struct ctl_progress progress;
    uint64_t deleted_count;

    /* The number of keys that were rewritten, deleted or expired after they had been scanned. */
    uint64_t skipped_count;
    bool failed;
};

static enum ctl_exit list_keys(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request)
{
    uint64_t count;
    if (!ctl_list_keys(command, request, &(struct ctl_listing){0}, &count)) {
        return CTL_FAILURE;
    }
    (void)fprintf(stderr, "would delete %" PRIu64 " %s\n", count, count == 1 ? "key" : "keys");
    return CTL_OK;
}

/* Shows the number of keys and asks whether to delete them. Prints an error and returns false
 * unless the user agrees. */
static bool confirm_deletion(const struct ctl_kv *command, const Norikv__V1__ScanRequest *request,
                             uint64_t count)
{
    struct nk_buf prefix = {0};
    ctl_append_printable(&prefix, nk_bytes_of_binary(request->range->prefix));
    struct nk_buf question = {0};
    if (prefix.size == 0) {
        nk_buf_printf(&question, "Delete every key in the cluster (%" PRIu64 ")?", count);
    } else {
        nk_buf_printf(&question, "Delete %" PRIu64 " %s with the prefix \"%.*s\"?", count,
                      count == 1 ? "key" : "keys", (int)prefix.size, (const char *)prefix.data);
    }
    bool agreed = ctl_confirm(command->name, (const char *)question.data);
    nk_buf_deinit(&question);
    nk_buf_deinit(&prefix);
    return agreed;
}

/* Returns whether the key was missing when a delete was repeated, which means that the first
 * attempt has probably deleted it. kv.proto specifies the message. */
static bool was_deleted_earlier(const struct ctl_op_outcome *outcome)
{
    return outcome->result == CLIENT_CONDITION && outcome->was_repeated &&
           strstr(outcome->message, "found 0.0") != NULL;
}

static void record_deletion(void *ctx, const struct ctl_op_outcome *outcome)
{
    struct deletion *deletion = ctx;
    if (outcome->result == CLIENT_OK || was_deleted_earlier(outcome)) {
        ctl_progress_update(&deletion->progress, ++deletion->deleted_count, -1);
    } else if (outcome->result == CLIENT_CONDITION) {
        deletion->skipped_count++;
    } else if (!deletion->failed) {
        deletion->failed = true;
        ctl_progress_clear(&deletion->progress);
        ctl_kv_report_key(deletion->name, outcome->key, outcome->message);
    }
}

/* Returns false if the batcher has stopped. */
static bool delete_page(struct ctl_batcher *batcher, const Norikv__V1__ScanResponse *page)
{
    for (size_t i = 0; i < page->n_items; i++) {
        Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
        request.key = page->items[i]->key;
        request.if_match = page->items[i]->version;
        Norikv__V1__Op op = NORIKV__V1__OP__INIT;
        op.op_case = NORIKV__V1__OP__OP_DELETE;
        op.delete_ = &request;
        if (!ctl_batcher_add(batcher, &op, 0)) {
            return false;
        }
    }
    return true;
}

static void print_deletion(const struct deletion *deletion, bool json)
{
    if (json) {
        struct nk_buf memory;
        struct nk_json object;
        ctl_json_begin(&object, &memory);
        ctl_json_number(&object, "deleted", deletion->deleted_count);
        ctl_json_number(&object, "skipped", deletion->skipped_count);
        ctl_json_end(&object);
        return;
    }
    (void)printf("%" PRIu64 "\n", deletion->deleted_count);
    if (deletion->skipped_count > 0) {
        (void)fprintf(stderr, "skipped %" PRIu64 " %s that changed during the deletion\n",
                      deletion->skipped_count, deletion->skipped_count == 1 ? "key" : "keys");
    }
}

static enum ctl_exit delete_keys(const struct ctl_kv *command,
                                 const Norikv__V1__ScanRequest *request)
{
    struct deletion deletion = {.name = command->name};
    ctl_progress_init(&deletion.progress, "Deleted", false);
    struct client client = ctl_bulk_client(&command->common, NULL);
    struct ctl_batcher *batcher = ctl_batcher_open(&client, record_deletion, &deletion);

    /* A conditional delete cannot be applied twice, because versions are never reused. */
    ctl_batcher_omit_idempotency_keys(batcher);
    struct ctl_scanner *scanner = ctl_scanner_open(&command->common, request, 0);
    const Norikv__V1__ScanResponse *page = ctl_scanner_next(scanner);
    while (page != NULL && delete_page(batcher, page)) {
        page = ctl_scanner_next(scanner);
    }
    ctl_batcher_close(&batcher);
    ctl_progress_clear(&deletion.progress);
    bool complete = ctl_scanner_close(&scanner, command->name) && !deletion.failed;
    if (complete || deletion.deleted_count > 0) {
        print_deletion(&deletion, command->common.json);
    }
    return complete ? CTL_OK : CTL_FAILURE;
}

enum ctl_exit ctl_delete_prefix(struct ctl_kv *command, const struct ctl_delete_prefix *options)
{
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    if (!ctl_kv_decode_key(command, options->prefix, &range.prefix)) {
        return CTL_FAILURE;
    }
    if (range.prefix.len == 0 && !options->all) {
        return ctl_fail(command->name, "the prefix is empty; use --all to delete every key");
    }
    if (range.prefix.len > 0 && options->all) {
        return ctl_fail(command->name, "--all deletes every key and cannot be used with a prefix");
    }
    Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
    request.range = &range;
    request.keys_only = true;
    if (options->dry_run) {
        return list_keys(command, &request);
    }
    if (options->yes) {
        return delete_keys(command, &request);
    }
    uint64_t count;
    if (!ctl_can_confirm(command->name, options->all
                                            ? "Every key in the cluster will be deleted."
                                            : "All keys with the prefix will be deleted.") ||
        !ctl_count_keys(command, &request, &count)) {
        return CTL_FAILURE;
    }
    if (count == 0) {
        /* Another scan could find new keys, whose deletion the user has not confirmed. */
        print_deletion(&(struct deletion){0}, command->common.json);
        return CTL_OK;
    }
    return confirm_deletion(command, &request, count) ? delete_keys(command, &request)
                                                      : CTL_FAILURE;
}
