/* Implements "norikvctl watch". */

#include <stdio.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/ctl/kv.h"
#include "services/ctl/watcher.h"

#define TEXT_BYTES_MAX 1024

static const char help[] =
    "Usage: norikvctl watch [OPTION...] KEY\n"
    "       norikvctl watch [OPTION...] --prefix PREFIX\n"
    "\n"
    "Print the changes of a key, or of all keys with a prefix, until interrupted.\n"
    "\n"
    "Each line starts with PUT, DELETE or EXPIRE, followed by the key and, for PUT, the value.\n"
    "Backslashes, control characters, binary data and spaces in keys are printed as \\xNN. The\n"
    "line SYNCED means that every later write will be printed. With --json, each line is an\n"
    "object with the field type and, for a change, the fields that scan --json prints.\n"
    "\n"
    "After a node failure or an outage, the watch resumes without repeating events. If events\n"
    "have been lost, the command fails. With --initial-state, it instead prints RESET and starts\n"
    "again, and the reader must discard the keys that it has seen. A new invocation cannot resume\n"
    "an earlier one, so use --initial-state to catch up.\n"
    "\n"
    "  --prefix PREFIX   watch all keys that start with PREFIX, which may be empty\n"
    "  --initial-state   print a PUT for every existing key before SYNCED\n"
    "  --keys-only       omit the values\n"
    "  --key-base64      interpret KEY or PREFIX as base64\n" CTL_ADDRESS_HELP
    "  --timeout TIME    how long to try to start the watch; default 5s\n"
    "  --json            print each line as a JSON object\n" CTL_CREDENTIALS_HELP "\n"
    "Exit status: 2 if the watch fails.\n"
    "\n"
    "Examples:\n"
    "  norikvctl watch config/mode\n"
    "  norikvctl watch --prefix services/ --initial-state --json\n";

struct watch_output {
    bool json;
    bool keys_only;

    /* Whether SYNCED has been printed since the start or the last RESET. */
    bool is_synced;
};

/* Prints a space and a field. Spaces in a key are escaped, so that a reader can tell where the key
 * ends. */
static void print_field(ProtobufCBinaryData bytes, bool is_key)
{
    struct nk_buf text = {0};
    nk_buf_append_u8(&text, ' ');
    ctl_append_printable(&text, nk_bytes_of_binary(bytes));
    size_t printed = 0;
    for (size_t i = 1; is_key && i < text.size; i++) {
        if (text.data[i] == ' ') {
            (void)fwrite(text.data + printed, 1, i - printed, stdout);
            (void)fputs("\\x20", stdout);
            printed = i + 1;
        }
    }
    (void)fwrite(text.data + printed, 1, text.size - printed, stdout);
    nk_buf_deinit(&text);
}

/* Prints one line. `kv` is NULL for SYNCED and RESET. */
static void print_line(const struct watch_output *output, const char *type,
                       const Norikv__V1__KeyValue *kv, bool has_value)
{
    if (output->json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "type", type);
        if (kv != NULL) {
            nk_data_json_write_fields(&json, &kv->base,
                                      NK_DATA_JSON_VERSION_TEXT |
                                          (has_value ? 0 : NK_DATA_JSON_KEYS_ONLY));
        }
        ctl_json_end(&json);
        return;
    }
    (void)fputs(type, stdout);
    if (kv != NULL) {
        print_field(kv->key, true);
        if (has_value) {
            print_field(kv->value, false);
        }
    }
    (void)putchar('\n');
}

static void print_response(struct watch_output *output, const Norikv__V1__WatchResponse *response)
{
    for (size_t i = 0; i < response->n_events; i++) {
        const Norikv__V1__Event *event = response->events[i];
        const ProtobufCEnumValue *type =
            protobuf_c_enum_descriptor_get_value(&norikv__v1__event__type__descriptor, event->type);
        print_line(output, type != NULL ? type->name : "UNKNOWN", event->kv,
                   !output->keys_only && event->type == NORIKV__V1__EVENT__TYPE__PUT);
    }
    if (response->synced && !output->is_synced) {
        print_line(output, "SYNCED", NULL, false);
        output->is_synced = true;
    }
}

static enum ctl_exit print_changes(const struct ctl_common *common,
                                   const Norikv__V1__WatchRequest *request)
{
    struct watch_output output = {.json = common->json, .keys_only = request->keys_only};
    struct ctl_watcher *watcher = ctl_watcher_open(common, request);
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    const char *error = NULL;
    while (error == NULL) {
        const Norikv__V1__WatchResponse *response = NULL;
        enum ctl_watcher_result result = ctl_watcher_next(watcher, &response, &reason);
        if (result == CTL_WATCHER_RESPONSE) {
            print_response(&output, response);
        } else if (result == CTL_WATCHER_GAP && request->send_initial_state) {
            print_line(&output, "RESET", NULL, false);
            output.is_synced = false;
        } else {
            nk_text_add(&reason, result == CTL_WATCHER_GAP
                                     ? " (use --initial-state to start again automatically)"
                                     : "");
            error = line;
        }
        if (fflush(stdout) != 0) {
            error = "failed to write to standard output";
        }
    }
    ctl_watcher_close(&watcher);
    return ctl_fail("watch", error);
}

/* Sets the target of `request` to `prefix`, or to `key` if `prefix` is NULL, and watches it. */
static enum ctl_exit watch_target(struct ctl_kv *command, const char *key, const char *prefix,
                                  Norikv__V1__WatchRequest request)
{
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    bool valid;
    if (prefix != NULL) {
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_RANGE;
        request.range = &range;
        valid = ctl_kv_decode_key(command, prefix, &range.prefix);
    } else {
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
        valid = ctl_kv_decode_key(command, key, &request.key);
    }
    return valid ? print_changes(&command->common, &request) : CTL_FAILURE;
}

enum ctl_exit ctl_watch(int argc, char **argv)
{
    struct ctl_kv command = {0};
    const char *prefix = NULL;
    bool initial_state = false;
    bool keys_only = false;
    const struct ctl_option options[] = {
        {"--prefix", CTL_OPTION_TEXT, &prefix},
        {"--initial-state", CTL_OPTION_FLAG, &initial_state},
        {"--keys-only", CTL_OPTION_FLAG, &keys_only},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_parse(&command, "watch", help, options, NK_COUNT_OF(options), argc, argv, 1,
                     &code)) {
        Norikv__V1__WatchRequest request;
        norikv__v1__watch_request__init(&request);
        request.send_initial_state = initial_state;
        request.keys_only = keys_only;
        code = command.argument_count == (prefix == NULL ? 1 : 0)
                   ? watch_target(&command, argv[0], prefix, request)
                   : ctl_fail(command.name, "expected either one KEY or --prefix; see --help");
    }
    ctl_kv_end(&command);
    return code;
}
