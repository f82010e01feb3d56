/* Implements "norikvctl txn". */

#include <stdio.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/ctl/kv.h"

/* JSON escapes make the input larger than the request, whose size the gateway limits. */
#define INPUT_BYTES_MAX   ((size_t)(16 * NK_MIB))
#define ARENA_CHUNK_BYTES ((size_t)(16 * NK_KIB))
#define TEXT_BYTES_MAX    1024

static const char help[] =
    "Usage: norikvctl txn [OPTION...]\n"
    "\n"
    "Read a transaction as JSON from standard input, execute it atomically, and print the\n"
    "response as JSON. The input is the same as the body of POST /txn: an object whose field ops\n"
    "lists up to 128 operations. They are either all get, or any of put, delete, increment, touch\n"
    "and check. All keys must have the same hash tag, which is the part of a key between braces.\n"
    "\n"
    "Every operation has a key. A put also has a value, and an increment has a delta. A put,\n"
    "increment or touch may have ttl_ms. A put, delete, touch or check may have the condition\n"
    "if_match, which is a version as printed by get --json, or \"0.0\" if the key must not exist.\n"
    "An omitted delta is 0. A touch requires ttl_ms, where 0 makes the key permanent.\n"
    "\n" CTL_COMMON_HELP "\n"
    "Exit status: 0 on success; 1 if a condition or an increment failed, in which case nothing\n"
    "was written; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl txn < transfer.json\n"
    "  norikvctl txn <<< '{\"ops\":[{\"get\":{\"key\":\"{42}/a\"}},"
    "{\"get\":{\"key\":\"{42}/b\"}}]}'\n"
    "  norikvctl txn <<< '{\"ops\":[{\"put\":{\"key\":\"a\",\"value\":\"1\","
    "\"if_match\":\"0.0\"}}]}'\n";

static void report_failed_operations(const char *command, const Norikv__V1__TxnResponse *response)
{
    (void)ctl_fail(command, "the transaction did not succeed, and nothing was written");
    for (size_t i = 0; i < response->n_results; i++) {
        if (response->results[i]->code != 0) {
            (void)fprintf(stderr, "  ops[%zu]: %s\n", i, response->results[i]->message);
        }
    }
}

static enum ctl_exit execute_transaction(struct ctl_kv *command, Norikv__V1__TxnRequest *request)
{
    const struct client_method method = {
        .path = "/norikv.v1.Kv/Txn",
        .response = &norikv__v1__txn_response__descriptor,
        .writes = request->n_ops > 0 && request->ops[0]->op_case != NORIKV__V1__OP__OP_GET,
    };
    uint64_t *retry_until_ms = NULL;
    if (method.writes && request->idempotency_key[0] == '\0' && request->retry_until_ms == 0) {
        request->idempotency_key = command->idempotency_key;
        retry_until_ms = &request->retry_until_ms;
    }
    enum ctl_exit code;
    const Norikv__V1__TxnResponse *response = (const Norikv__V1__TxnResponse *)ctl_kv_call(
        command, &method, &request->base, retry_until_ms, &code);
    if (response == NULL) {
        /* Exit status 1 is reserved for a response that did not succeed. */
        return CTL_FAILURE;
    }
    ctl_kv_print_json(&response->base);
    if (!response->succeeded) {
        report_failed_operations(command->name, response);
    }
    return response->succeeded ? CTL_OK : CTL_BAD;
}

static enum ctl_exit parse_and_execute(struct ctl_kv *command, struct nk_bytes input)
{
    char memory[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    ProtobufCMessage *request =
        nk_data_json_read(&norikv__v1__txn_request__descriptor, input, &arena, &reason);
    enum ctl_exit code = request != NULL
                             ? execute_transaction(command, (Norikv__V1__TxnRequest *)request)
                             : ctl_fail(command->name, memory);
    nk_arena_deinit(&arena);
    return code;
}

enum ctl_exit ctl_txn(int argc, char **argv)
{
    struct ctl_kv command = {0};
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(&command.common)};
    struct nk_buf input = {0};
    enum ctl_exit code;
    if (ctl_kv_parse(&command, "txn", help, options, NK_COUNT_OF(options), argc, argv, 0, &code) &&
        ctl_kv_read_input(&command, "the transaction", INPUT_BYTES_MAX, &input)) {
        code = parse_and_execute(&command, nk_buf_bytes(&input));
    }
    nk_buf_deinit(&input);
    ctl_kv_end(&command);
    return code;
}
