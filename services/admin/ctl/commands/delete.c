/* Implements "norikvctl delete". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/admin/ctl/kv.h"

static const char help[] =
    "Usage: norikvctl delete [OPTION...] KEY\n"
    "\n"
    "Delete a key. The command prints 1 if the key existed, and 0 if it did not. It can be\n"
    "abbreviated to del.\n"
    "\n"
    "  --if-version VERSION\n"
    "                    delete only if the key has this version (see get --json)\n" KV_HELP "\n"
    "Exit status: 0 on success, even if the key did not exist; 1 if the key's version does not\n"
    "match --if-version; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl delete --if-version 3.14 greeting\n";

static enum ctl_exit delete_key(struct ctl_kv *command, const struct ctl_version *if_version)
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
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.idempotency_key = command->idempotency_key;
    request.if_match = if_version->given ? &version : NULL;

    enum ctl_exit code = CTL_OK;
    const Norikv__V1__DeleteResponse *response =
        (const Norikv__V1__DeleteResponse *)ctl_kv_call(command, &method, &request.base, &code);
    if (response != NULL && command->common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        nk_json_name(&json, "tombstoned");
        nk_json_bool(&json, response->tombstoned);
        ctl_kv_json_version(&json, response->version);
        ctl_json_end(&json);
    } else if (response != NULL) {
        (void)puts(response->tombstoned ? "1" : "0");
    }
    return code;
}

enum ctl_exit ctl_delete(int argc, char **argv)
{
    struct ctl_kv command = {0};
    struct ctl_version if_version = {0};
    const struct ctl_option options[] = {
        {"--if-version", CTL_OPTION_VERSION, &if_version},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "delete", help, options, NK_COUNT_OF(options), argc, argv, 0,
                     &code)) {
        code = delete_key(&command, &if_version);
    }
    ctl_kv_end(&command);
    return code;
}
