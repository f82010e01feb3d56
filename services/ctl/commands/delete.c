/* Implements "norikvctl delete". */

#include <stdio.h>

#include "common/base/units.h"

#include "delete_prefix.h"

static const char help[] =
    "Usage: norikvctl delete [OPTION...] KEY\n"
    "       norikvctl delete [OPTION...] --prefix PREFIX\n"
    "\n"
    "Delete a key, or all keys that start with PREFIX. The command prints the number of keys that\n"
    "it deleted. It can be abbreviated to del.\n"
    "\n"
    "Deleting a prefix is not atomic. The command scans the keys and deletes each one only if it\n"
    "has not changed since it was scanned. If standard input is a terminal, the command asks for\n"
    "confirmation. The timeout applies to each request, and its default is 30s.\n"
    "\n"
    "  --if-version VERSION\n"
    "                    delete KEY only if it has this version (see get --json)\n"
    "  --prefix PREFIX   delete all keys that start with PREFIX, which must not be empty\n"
    "  --all             delete every key in the cluster\n"
    "  --dry-run         with --prefix or --all, print the keys instead of deleting them\n"
    "  --yes             do not ask for confirmation\n" KV_HELP "\n"
    "Exit status: 0 on success, even if no key existed; 1 if the key's version does not match\n"
    "--if-version; 2 on any other error.\n"
    "\n"
    "Examples:\n"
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
    if (ctl_kv_parse(&command, "delete", help, options, NK_COUNT_OF(options), argc, argv, 1,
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
        } else {
            code = delete_key(&command, argv[0], &if_version);
        }
    }
    ctl_kv_end(&command);
    return code;
}
