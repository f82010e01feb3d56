/* Implements "norikvctl get". */

#include <limits.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "proto/binary.h"
#include "services/ctl/client/batcher.h"
#include "services/ctl/kv.h"

static const char help[] =
    "Usage: norikvctl get [OPTION...] KEY...\n"
    "\n"
    "Print the value of a key. A file or a pipe receives exactly the value. On a terminal, a\n"
    "newline is added, and control characters other than newlines and tabs are shown as \\xNN,\n"
    "as are the non-ASCII bytes of a value that is not valid UTF-8.\n"
    "\n"
    "With --json, the output contains the key's value and version. If the key has a TTL, the\n"
    "field ttl_ms contains the remaining time. A value that is not valid UTF-8 is\n"
    "base64-encoded and printed in the field value_base64.\n"
    "\n"
    "With several keys, each key that exists is printed on one line in the format of scan. The\n"
    "keys are read independently; use txn to read them atomically. To read a prefix or a range\n"
    "of keys, use scan.\n"
    "\n" KV_CONSISTENCY_HELP KV_HELP "\n"
    "Exit status: 0 on success; 1 if a key does not exist; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl get greeting\n"
    "  norikvctl get --consistency stale_ok --json greeting\n"
    "  norikvctl get users/alice users/bob\n";

static enum ctl_exit get_key(struct ctl_kv *command, const Norikv__V1__GetRequest *request)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Get",
        .response = &norikv__v1__get_response__descriptor,
    };
    enum ctl_exit code = CTL_OK;
    const Norikv__V1__GetResponse *response =
        (const Norikv__V1__GetResponse *)ctl_kv_call(command, &method, &request->base, NULL, &code);
    if (response == NULL) {
        return code;
    }
    if (response->version == NULL) {
        (void)ctl_fail(command->name, "no such key");
        return CTL_BAD;
    }
    struct nk_bytes value = nk_bytes_of(response->value.data, response->value.len);
    if (command->common.json) {
        ctl_kv_print_json(&response->base);
        return CTL_OK;
    }
    struct nk_buf text = {0};
    if (isatty(STDOUT_FILENO)) {
        ctl_append_printable_lines(&text, value);
        nk_buf_append_u8(&text, '\n');
        value = nk_buf_bytes(&text);
    }
    if (value.size > 0) {
        (void)fwrite(value.data, 1, value.size, stdout);
    }
    nk_buf_deinit(&text);
    return CTL_OK;
}

struct multi_get {
    const struct ctl_kv *command;
    struct nk_buf line;

    /* The most severe result so far. */
    enum ctl_exit code;
};

static void print_outcome(void *ctx, const struct ctl_op_outcome *outcome)
{
    struct multi_get *get = ctx;
    if (outcome->result != CLIENT_OK) {
        ctl_kv_report_key(get->command->name, outcome->key, outcome->message);
        get->code = CTL_FAILURE;
        return;
    }
    const Norikv__V1__GetResponse *response =
        outcome->response->result_case == NORIKV__V1__OP_RESULT__RESULT_GET ? outcome->response->get
                                                                            : NULL;
    if (response == NULL || response->version == NULL) {
        ctl_kv_report_key(get->command->name, outcome->key, "no such key");
        get->code = get->code == CTL_OK ? CTL_BAD : get->code;
        return;
    }
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = nk_binary_of(outcome->key);
    item.value = response->value;
    item.version = response->version;
    item.ttl_ms = nk_data_json_ttl_ms(response);
    nk_buf_clear(&get->line);
    ctl_kv_format_item(get->command, &item, false, &get->line);
    (void)fwrite(get->line.data, 1, get->line.size, stdout);
}

static enum ctl_exit get_several_keys(struct ctl_kv *command, Norikv__V1__GetRequest *requests)
{
    struct multi_get get = {.command = command, .code = CTL_OK};
    struct client client = ctl_client(&command->common, NULL);
    struct ctl_batcher *batcher = ctl_batcher_open(&client, print_outcome, &get);
    for (int i = 0; i < command->argument_count; i++) {
        Norikv__V1__Op op = NORIKV__V1__OP__INIT;
        op.op_case = NORIKV__V1__OP__OP_GET;
        op.get = &requests[i];
        (void)ctl_batcher_add(batcher, &op, 0);
    }
    ctl_batcher_close(&batcher);
    nk_buf_deinit(&get.line);
    return get.code;
}

static enum ctl_exit get_keys(struct ctl_kv *command, char **keys, const char *consistency)
{
    int count = command->argument_count;
    if (count == 0) {
        return ctl_fail(command->name, "missing key; see --help");
    }
    Norikv__V1__GetRequest *requests = nk_alloc_zero((size_t)count, sizeof *requests);
    bool valid = true;
    for (int i = 0; valid && i < count; i++) {
        norikv__v1__get_request__init(&requests[i]);
        requests[i].consistency = (char *)(uintptr_t)consistency;
        valid = ctl_kv_decode_key(command, keys[i], &requests[i].key);
    }
    enum ctl_exit code = !valid       ? CTL_FAILURE
                         : count == 1 ? get_key(command, requests)
                                      : get_several_keys(command, requests);
    nk_free(requests);
    return code;
}

enum ctl_exit ctl_get(int argc, char **argv)
{
    struct ctl_kv command = {0};
    const char *consistency = "";

    /* The option --prefix is recognized only to refer users of etcdctl to scan. */
    bool has_prefix = false;
    const struct ctl_option options[] = {
        {"--consistency", CTL_OPTION_TEXT, &consistency},
        {"--prefix", CTL_OPTION_FLAG, &has_prefix},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_parse(&command, "get", help, options, NK_COUNT_OF(options), argc, argv, INT_MAX,
                     &code)) {
        code = has_prefix ? ctl_fail(command.name, "--prefix is not supported; use scan PREFIX")
                          : get_keys(&command, argv, consistency);
    }
    ctl_kv_end(&command);
    return code;
}
