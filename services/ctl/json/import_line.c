#include "json.h"

#include "common/base/limits.h"
#include "common/base/user_text.h"

static bool mentions(struct nk_bytes line, const char *text)
{
    return line.size > 0 && memmem(line.data, line.size, text, strlen(text)) != NULL;
}

const Norikv__V1__KeyValue *ctl_import_line_parse(struct nk_bytes line, struct nk_arena *arena,
                                                  struct nk_text *reason)
{
    const Norikv__V1__KeyValue *item = (const Norikv__V1__KeyValue *)nk_data_json_read(
        &norikv__v1__key_value__descriptor, line, arena, reason);
    if (item == NULL) {
        if (mentions(line, "\"mod_revision\"") || mentions(line, "\"flags\"")) {
            nk_text_add(reason, "; the values of etcd and Consul are in base64, so import the "
                                "unmodified output of etcdctl or consul");
        } else if (!nk_bytes_starts_with(nk_user_text_trim(line), nk_bytes_of_string("{"))) {
            nk_text_add(reason, "; each line must contain one JSON object");
        }
        return NULL;
    }

    /* A missing value is not treated as empty, because importing the output of "scan --keys-only"
     * would then erase the values. */
    if (item->key.data == NULL) {
        nk_text_add(reason, "missing field key or key_base64");
    } else if (item->value.data == NULL) {
        nk_text_add(reason, "missing field value or value_base64");
    } else if (item->key.len == 0 || item->key.len > NK_KEY_BYTES_MAX) {
        nk_text_printf(reason, "the key has %zu bytes; expected 1 to %zu", item->key.len,
                       NK_KEY_BYTES_MAX);
    } else if (item->value.len > NK_VALUE_BYTES_MAX) {
        nk_text_printf(reason, "the value has %zu bytes; the limit is %zu", item->value.len,
                       NK_VALUE_BYTES_MAX);
    } else {
        return item;
    }
    return NULL;
}
