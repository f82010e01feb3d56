#include "services/ctl/commands/keyspace_read.h"

#include <unistd.h>

#include "common/base/utf8.h"
#include "common/data_json/data_json.h"
#include "proto/binary.h"

static const Norikv__V1__ReadKeyspaceResponse *
read_page(struct ctl_admin *command, const Norikv__V1__ReadKeyspaceRequest *request)
{
    return ctl_admin_call(command, "ReadKeyspace", &request->base,
                          &norikv__v1__read_keyspace_response__descriptor);
}

/* Writes bytes as the field `name` if they are UTF-8, and otherwise as `base64_name`. */
static void write_json_bytes(struct nk_json *json, const char *name, const char *base64_name,
                             ProtobufCBinaryData binary)
{
    struct nk_bytes bytes = nk_bytes_of_binary(binary);
    bool is_text = nk_utf8_valid(bytes);
    nk_json_name(json, is_text ? name : base64_name);
    (is_text ? nk_json_string : nk_data_json_write_base64)(json, bytes);
}

static void print_json(const Norikv__V1__ImportedKey *key, bool keys_only)
{
    struct nk_json json;
    struct nk_buf memory;
    ctl_json_begin(&json, &memory);
    write_json_bytes(&json, "key", "key_base64", key->key);
    if (!keys_only) {
        write_json_bytes(&json, "value", "value_base64", key->value);
    }
    ctl_json_number(&json, "create_revision", (uint64_t)key->create_revision);
    ctl_json_number(&json, "mod_revision", (uint64_t)key->mod_revision);
    ctl_json_number(&json, "version", (uint64_t)key->version);
    ctl_json_end(&json);
}

static void print_output(struct ctl_admin *command, struct nk_bytes output)
{
    int error = ctl_write_output(output);
    if (error != 0) {
        command->exit = ctl_fail(command->name, strerror(error));
    }
}

void ctl_keyspace_get(struct ctl_admin *command, char *name, const char *key)
{
    Norikv__V1__ReadKeyspaceRequest request = NORIKV__V1__READ_KEYSPACE_REQUEST__INIT;
    request.name = name;
    request.key = nk_binary_of(nk_bytes_of_string(key));
    const Norikv__V1__ReadKeyspaceResponse *page = read_page(command, &request);
    if (page == NULL) {
        return;
    }
    if (page->n_keys == 0) {
        (void)ctl_fail(command->name, "no such key");
        command->exit = CTL_BAD;
    } else if (command->common.json) {
        print_json(page->keys[0], false);
    } else if (isatty(STDOUT_FILENO)) {
        struct nk_buf text = {0};
        ctl_append_printable_lines(&text, nk_bytes_of_binary(page->keys[0]->value));
        nk_buf_append_u8(&text, '\n');
        print_output(command, nk_buf_bytes(&text));
        nk_buf_deinit(&text);
    } else {
        print_output(command, nk_bytes_of_binary(page->keys[0]->value));
    }
}

static void print_page(struct ctl_admin *command, const Norikv__V1__ReadKeyspaceResponse *page,
                       bool keys_only)
{
    struct nk_buf lines = {0};
    for (size_t i = 0; i < page->n_keys; i++) {
        if (command->common.json) {
            print_json(page->keys[i], keys_only);
            continue;
        }
        ctl_append_printable(&lines, nk_bytes_of_binary(page->keys[i]->key));
        if (!keys_only) {
            nk_buf_append_u8(&lines, '\t');
            ctl_append_printable(&lines, nk_bytes_of_binary(page->keys[i]->value));
        }
        nk_buf_append_u8(&lines, '\n');
    }
    print_output(command, nk_buf_bytes(&lines));
    nk_buf_deinit(&lines);
}

void ctl_keyspace_scan(struct ctl_admin *command, char *name, const char *prefix, bool keys_only)
{
    /* In the etcd API, a single zero byte is both the first key and the end of all keys. */
    const struct nk_bytes unbounded = nk_bytes_of("", 1);
    struct nk_buf start = {0};
    struct nk_buf end = {0};
    nk_buf_append(&start, prefix[0] != '\0' ? nk_bytes_of_string(prefix) : unbounded);
    nk_buf_append_string(&end, prefix);
    while (end.size > 0 && end.data[end.size - 1]++ == UINT8_MAX) {
        end.size--;
    }
    Norikv__V1__ReadKeyspaceRequest request = NORIKV__V1__READ_KEYSPACE_REQUEST__INIT;
    request.name = name;
    request.range_end = nk_binary_of(end.size > 0 ? nk_buf_bytes(&end) : unbounded);
    request.keys_only = keys_only;
    client_keep_connection(true);
    while (start.size > 0 && command->exit == CTL_OK) {
        request.key = nk_binary_of(nk_buf_bytes(&start));
        const Norikv__V1__ReadKeyspaceResponse *page = read_page(command, &request);
        if (page != NULL) {
            print_page(command, page, keys_only);
            request.revision = page->revision;
            nk_buf_clear(&start);
            nk_buf_append(&start, nk_bytes_of_binary(page->next_key));
            nk_arena_reset(&command->arena);
        }
    }
    client_keep_connection(false);
    nk_buf_deinit(&start);
    nk_buf_deinit(&end);
}
