#include <jansson.h>

#include "common/base/user_text.h"
#include "common/secret/secret.h"

#include "json.h"

/* The flags with which Consul's client library marks the keys of locks and semaphores. An export
 * has no other trace of their sessions. */
#define CONSUL_LOCK_FLAGS      ((double)0x2ddccbc058a50c18u)
#define CONSUL_SEMAPHORE_FLAGS ((double)0xe0f69a2baa414de0u)

static struct nk_bytes copy_to_arena(struct nk_arena *arena, struct nk_bytes bytes)
{
    uint8_t *copy = nk_arena_alloc(arena, bytes.size + 1);
    if (bytes.size > 0) {
        memcpy(copy, bytes.data, bytes.size);
    }
    return nk_bytes_of(copy, bytes.size);
}

static bool decode_field(const char *name, const char *text, struct nk_arena *arena,
                         struct nk_bytes *out_bytes, struct nk_text *reason)
{
    struct nk_buf decoded = {0};
    bool is_valid = text[0] == '\0' || nk_base64_decode(text, &decoded);
    *out_bytes = copy_to_arena(arena, nk_buf_bytes(&decoded));
    nk_buf_deinit(&decoded);
    if (!is_valid) {
        nk_text_printf(reason, "the %s is not valid base64", name);
    }
    return is_valid;
}

static bool is_equal(double flags, double constant)
{
    return flags >= constant && flags <= constant;
}

/* Returns false and sets `error` unless the object has exactly the fields of the format. */
static bool unpack_entry(enum ctl_import_format format, json_t *object, json_error_t *error,
                         const char **out_key, const char **out_value,
                         struct ctl_import_entry *entry)
{
    if (format == CTL_IMPORT_ETCD) {
        /* etcd omits fields that are empty or zero. */
        double numbers[4] = {0};
        bool is_valid =
            json_unpack_ex(object, error, JSON_STRICT, "{s:s, s?s, s?F, s?F, s?F, s?F}", "key",
                           out_key, "value", out_value, "lease", &numbers[0], "create_revision",
                           &numbers[1], "mod_revision", &numbers[2], "version", &numbers[3]) == 0;
        entry->is_leased = !is_equal(numbers[0], 0);
        return is_valid;
    }

    /* The flags are required, because they show that the array comes from Consul and that its
     * values are in base64. */
    double number = 0;
    bool is_valid = json_unpack_ex(object, error, JSON_STRICT, "{s:s, s:s, s:F}", "key", out_key,
                                   "value", out_value, "flags", &number) == 0;
    entry->is_leased =
        is_equal(number, CONSUL_LOCK_FLAGS) || is_equal(number, CONSUL_SEMAPHORE_FLAGS);
    entry->has_flags = !is_equal(number, 0);
    return is_valid;
}

bool ctl_import_entry_parse(enum ctl_import_format format, struct nk_bytes text,
                            struct nk_arena *arena, struct ctl_import_entry *out_entry,
                            struct nk_text *reason)
{
    /* Consul's flags are unsigned 64-bit numbers, which Jansson cannot represent as integers. */
    size_t flags = JSON_REJECT_DUPLICATES | JSON_DECODE_INT_AS_REAL;
    json_error_t error;
    json_t *object = json_loadb((const char *)text.data, text.size, flags, &error);
    struct ctl_import_entry entry = {0};
    const char *key = "";
    const char *value = "";
    bool is_valid = object != NULL && unpack_entry(format, object, &error, &key, &value, &entry);
    if (!is_valid) {
        nk_text_printf(reason, "not in the format of %s: ",
                       format == CTL_IMPORT_ETCD ? "etcdctl get -w json" : "consul kv export");
        nk_text_add_escaped(reason, nk_bytes_of_string(error.text));
        nk_user_text_explain(text, reason);
        if (format == CTL_IMPORT_CONSUL && object != NULL &&
            json_object_get(object, "flags") == NULL) {
            nk_text_add(reason,
                        "; the format of norikvctl export has one object per line, not an array");
        }
    } else if (key[0] == '\0') {
        nk_text_add(reason, "the key is empty");
        is_valid = false;
    } else if (format == CTL_IMPORT_ETCD) {
        is_valid = decode_field("key", key, arena, &entry.key, reason);
    } else {
        entry.key = copy_to_arena(arena, nk_bytes_of_string(key));
    }
    is_valid = is_valid && decode_field("value", value, arena, &entry.value, reason);
    json_decref(object);
    if (is_valid) {
        *out_entry = entry;
    }
    return is_valid;
}

bool ctl_import_count_parse(struct nk_bytes text, uint64_t *out_count)
{
    json_t *value = json_loadb((const char *)text.data, text.size, JSON_DECODE_ANY, NULL);
    double count = json_number_value(value);
    bool is_valid = json_is_number(value) && count >= 0 && count < (double)INT64_MAX;
    json_decref(value);
    if (is_valid) {
        *out_count = (uint64_t)count;
    }
    return is_valid;
}
