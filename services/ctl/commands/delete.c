/* Implements "norikvctl delete". */

#include <limits.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "proto/binary.h"
#include "services/ctl/client/batcher.h"
#include "services/ctl/confirm.h"

#include "delete_prefix.h"

static const char help[] =
    "Usage: norikvctl delete [OPTION...] KEY...\n"
    "       norikvctl delete [OPTION...] --prefix PREFIX\n"
    "\n"
    "Delete the given keys, or all keys that start with PREFIX. The command prints the number of\n"
    "keys that it deleted. It can be abbreviated to del.\n"
    "\n"
    "Several keys are deleted independently; use txn to delete them atomically. Each key that\n"
    "could not be deleted is reported on standard error. With --json, the result has the fields\n"
    "deleted, missing and failed, which are numbers of keys.\n"
    "\n"
    "Deleting a prefix is not atomic. The command scans the keys and deletes each one only if it\n"
    "has not changed since it was scanned. The command asks for confirmation. With --prefix,\n"
    "--timeout applies to each request, and its default is 30s.\n"
    "\n"
    "  --if-version VERSION\n"
    "                    delete KEY only if it has this version (see get --json)\n"
    "  --prefix PREFIX   delete all keys that start with PREFIX, which must not be empty\n"
    "  --all             delete every key in the cluster\n"
    "  --dry-run         with --prefix or --all, print the keys instead of deleting "
    "them\n" CTL_YES_HELP KV_HELP "\n"
    "Exit status: 0 on success, even if no key existed; 1 if the key's version does not match\n"
    "--if-version; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl delete users/alice users/bob\n"
    "  norikvctl delete --if-version 3.14 greeting\n"
    "  norikvctl delete --prefix sessions/ --dry-run\n";

static enum ctl_exit delete_key(struct ctl_kv *command, const char *key,
                                const struct ctl_version *if_version)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Delete",
        .response = &norikv__v1__delete_response__descriptor,
        .writes = true,
    };
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = if_version->term;
    version.index = if_version->index;
    Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
    if (!ctl_kv_decode_key(command, key, &request.key)) {
        return CTL_FAILURE;
    }
    request.idempotency_key = command->idempotency_key;
    request.if_match = if_version->given ? &version : NULL;

    enum ctl_exit code = CTL_OK;
    const Norikv__V1__DeleteResponse *response = (const Norikv__V1__DeleteResponse *)ctl_kv_call(
        command, &method, &request.base, &request.retry_until_ms, &code);
    if (response != NULL && command->common.json) {
        ctl_kv_print_json(&response->base);
    } else if (response != NULL) {
        (void)puts(response->tombstoned ? "1" : "0");
    }
    return code;
}

struct multi_delete {
    const char *name;
    uint64_t deleted_count;
    uint64_t missing_count;
    uint64_t failed_count;
};

static void count_outcome(void *ctx, const struct ctl_op_outcome *outcome)
{
    struct multi_delete *deletion = ctx;
    if (outcome->result == CLIENT_OK) {
        bool existed = outcome->response->result_case == NORIKV__V1__OP_RESULT__RESULT_DELETE &&
                       outcome->response->delete_->tombstoned;
        deletion->deleted_count += existed;
        deletion->missing_count += !existed;
        return;
    }
    char message[CLIENT_ERROR_BYTES_MAX];
    (void)snprintf(message, sizeof message, "%s%s", outcome->message,
                   outcome->result == CLIENT_UNKNOWN ? " (the key may still have been deleted)"
                                                     : "");
    ctl_kv_report_key(deletion->name, outcome->key, message);
    deletion->failed_count++;
}

static enum ctl_exit send_deletes(const struct ctl_kv *command, Norikv__V1__DeleteRequest *requests)
{
    struct multi_delete deletion = {.name = command->name};
    struct client client = ctl_client(&command->common, NULL);
    struct ctl_batcher *batcher = ctl_batcher_open(&client, count_outcome, &deletion);
    for (int i = 0; i < command->argument_count; i++) {
        Norikv__V1__Op op = NORIKV__V1__OP__INIT;
        op.op_case = NORIKV__V1__OP__OP_DELETE;
        op.delete_ = &requests[i];
        if (!ctl_batcher_add(batcher, &op, 0)) {
            ctl_kv_report_key(command->name, nk_bytes_of_binary(requests[i].key),
                              "not sent because an earlier write failed");
            deletion.failed_count++;
        }
    }
    ctl_batcher_close(&batcher);
    if (command->common.json) {
        struct nk_buf memory;
        struct nk_json object;
        ctl_json_begin(&object, &memory);
        ctl_json_number(&object, "deleted", deletion.deleted_count);
        ctl_json_number(&object, "missing", deletion.missing_count);
        ctl_json_number(&object, "failed", deletion.failed_count);
        ctl_json_end(&object);
    } else {
        (void)printf("%" PRIu64 "\n", deletion.deleted_count);
    }
    return deletion.failed_count == 0 ? CTL_OK : CTL_FAILURE;
}

/* Decodes all keys first, so that a malformed argument does not cause a partial deletion. */
static enum ctl_exit delete_several_keys(struct ctl_kv *command, char **keys)
{
    size_t count = (size_t)command->argument_count;
    Norikv__V1__DeleteRequest *requests = nk_alloc_zero(count, sizeof *requests);
    bool valid = true;
    for (size_t i = 0; valid && i < count; i++) {
        norikv__v1__delete_request__init(&requests[i]);
        valid = ctl_kv_decode_key(command, keys[i], &requests[i].key);
    }
    enum ctl_exit code = valid ? send_deletes(command, requests) : CTL_FAILURE;
    nk_free(requests);
    return code;
}

enum ctl_exit ctl_delete(int argc, char **argv)
{
    struct ctl_kv command = {0};
    struct ctl_version if_version = {0};
    struct ctl_delete_prefix range = {0};
    const struct ctl_option options[] = {
        {"--if-version", CTL_OPTION_VERSION, &if_version},
        {"--prefix", CTL_OPTION_TEXT, &range.prefix},
        {"--all", CTL_OPTION_FLAG, &range.all},
        {"--dry-run", CTL_OPTION_FLAG, &range.dry_run},
        {"--yes", CTL_OPTION_FLAG, &range.yes},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_parse(&command, "delete", help, options, NK_COUNT_OF(options), argc, argv, INT_MAX,
                     &code)) {
        bool is_range = range.prefix != NULL || range.all;
        if (is_range && (command.argument_count > 0 || if_version.given)) {
            code = ctl_fail(command.name,
                            "--prefix and --all cannot be used with a key or with --if-version");
        } else if (is_range) {
            code = ctl_delete_prefix(&command, &range);
        } else if (command.argument_count == 0) {
            code = ctl_fail(command.name, "missing key; see --help");
        } else if (range.dry_run) {
            code = ctl_fail(command.name, "--dry-run requires --prefix or --all");
        } else if (command.argument_count > 1) {
            code = if_version.given ? ctl_fail(command.name, "--if-version requires a single key")
                                    : delete_several_keys(&command, argv);
        } else {
            code = delete_key(&command, argv[0], &if_version);
        }
    }
    ctl_kv_end(&command);
    return code;
}
