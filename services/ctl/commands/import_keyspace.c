#include "services/ctl/commands/import_keyspace.h"

#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/env_posix/env_posix.h"
#include "proto/binary.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/import_input.h"
#include "services/ctl/progress.h"

#define STEP(name)          NORIKV__V1__IMPORT_KEYSPACE_REQUEST__STEP__##name

#define TEXT_BYTES_MAX      1024

/* The part of a key that an error message shows. */
#define QUOTED_BYTES_MAX    ((size_t)80)

/* A request is sent once it has this size. It then has room for one more key of any size. */
#define BATCH_BYTES         ((size_t)(192 * NK_KIB))

/* This is the TTL of the events of Kubernetes, which are most of its leased keys. */
#define LEASE_TTL_S_DEFAULT ((uint64_t)3600)

struct import {
    struct ctl_admin command;
    const struct ctl_import_options *options;
    uint64_t lease_ttl_s;
    struct ctl_import_input input;
    struct ctl_progress progress;

    /* The next request, the storage for its keys, and their packed size. */
    Norikv__V1__ImportKeyspaceRequest request;
    Norikv__V1__ImportedKey *keys[NK_KEYSPACE_CHUNK_KEYS_MAX];
    struct nk_arena arena;
    size_t batch_bytes;

    /* The set of lease IDs, and the revision from the last response. */
    struct nk_map leases;
    int64_t revision;
};

/* These functions return false after printing an error. */

static bool send_step(struct import *import, Norikv__V1__ImportKeyspaceRequest__Step step)
{
    Norikv__V1__ImportKeyspaceRequest *request = &import->request;
    request->step = step;
    if (!import->options->dry_run) {
        const Norikv__V1__ImportKeyspaceResponse *response =
            ctl_admin_call(&import->command, "ImportKeyspace", &request->base,
                           &norikv__v1__import_keyspace_response__descriptor);
        if (response == NULL) {
            return false;
        }
        import->revision = response->revision;
        nk_arena_reset(&import->command.arena);
    }
    request->previous_keys += (uint32_t)request->n_keys;
    request->n_keys = 0;
    import->batch_bytes = 0;
    nk_arena_reset(&import->arena);
    return true;
}

static bool fail_entry(struct import *import, uint64_t number, const char *reason)
{
    ctl_progress_clear(&import->progress);
    (void)fprintf(stderr, CTL_PROGRAM " import: entry %" PRIu64 ": %s; nothing was imported\n",
                  number, reason);
    import->command.exit = CTL_FAILURE;
    return false;
}

/* Returns why an entry cannot be imported, or NULL. An entry is never skipped, because the clients
 * of the keyspace could not tell that it is incomplete. */
static const char *find_problem(const struct ctl_import_entry *entry)
{
    if (entry->key.size > NK_KEYSPACE_KEY_BYTES_MAX) {
        return "the key is longer than 1,000 bytes";
    }
    if (entry->key.size + entry->value.size > NK_ETCD_REQUEST_BYTES_MAX) {
        return "the key and its value are larger than 1.5 MiB";
    }
    if (entry->version < 1 || entry->create_revision < 1 ||
        entry->create_revision > entry->mod_revision || entry->version > entry->mod_revision ||
        entry->mod_revision > NK_KEYSPACE_IMPORT_REVISION_MAX) {
        return "create_revision, mod_revision or version is missing or invalid";
    }
    return NULL;
}

static bool add_entry(struct import *import, const struct ctl_import_entry *entry)
{
    const char *problem = find_problem(entry);
    if (problem != NULL) {
        struct nk_buf reason = {0};
        ctl_append_printable(
            &reason, nk_bytes_of(entry->key.data, nk_min_size(entry->key.size, QUOTED_BYTES_MAX)));
        nk_buf_printf(&reason, "%s: %s", entry->key.size > QUOTED_BYTES_MAX ? "..." : "", problem);
        (void)fail_entry(import, import->input.number, (const char *)reason.data);
        nk_buf_deinit(&reason);
        return false;
    }
    Norikv__V1__ImportedKey *key = nk_arena_alloc(&import->arena, sizeof *key);
    norikv__v1__imported_key__init(key);
    key->key = nk_binary_of(entry->key);
    key->value = nk_binary_of(entry->value);
    key->create_revision = entry->create_revision;
    key->mod_revision = entry->mod_revision;
    key->version = entry->version;
    key->lease = entry->lease;
    if (entry->lease != 0) {
        key->lease_ttl_s = (int64_t)import->lease_ttl_s;
        (void)nk_map_put(&import->leases, nk_bytes_of(&key->lease, sizeof key->lease), import);
    }
    import->keys[import->request.n_keys++] = key;
    import->batch_bytes += protobuf_c_message_get_packed_size(&key->base);
    ctl_progress_update(&import->progress, import->input.number, -1);
    return (import->request.n_keys < NK_COUNT_OF(import->keys) &&
            import->batch_bytes < BATCH_BYTES) ||
           send_step(import, STEP(ADD));
}

static bool add_all_entries(struct import *import)
{
    for (;;) {
        char memory[TEXT_BYTES_MAX];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct ctl_import_entry entry;
        enum ctl_import_result result =
            ctl_import_input_next(&import->input, &import->arena, &entry, &reason);
        uint64_t number =
            import->input.number + (result == CTL_IMPORT_END || result == CTL_IMPORT_FAILED);
        if (ctl_is_interrupted()) {
            return fail_entry(import, number, "interrupted");
        }
        if (import->input.format != CTL_IMPORT_ETCD) {
            return fail_entry(import, 1, "--keyspace requires the output of etcdctl get -w json");
        }
        if (result == CTL_IMPORT_END) {
            return import->request.n_keys == 0 || send_step(import, STEP(ADD));
        }
        if (result != CTL_IMPORT_ENTRY) {
            return fail_entry(import, number, memory);
        }
        if (!add_entry(import, &entry)) {
            return false;
        }
    }
}

static void print_result(const struct import *import)
{
    bool dry_run = import->options->dry_run;
    uint32_t key_count = import->request.previous_keys;
    if (import->leases.count > 0) {
        (void)fprintf(stderr,
                      CTL_PROGRAM
                      " import: the export has no TTLs, so all leases get a TTL of %" PRIu64
                      " seconds (see --lease-ttl)\n",
                      import->lease_ttl_s);
    }
    (void)fputs(CTL_PROGRAM
                " import: the export does not include the history, leases without keys, or users\n",
                stderr);
    if (import->command.common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_number(&json, dry_run ? "valid" : "imported", key_count);
        ctl_json_number(&json, "leases", import->leases.count);
        ctl_json_number(&json, "lease_ttl_s", import->lease_ttl_s);
        if (!dry_run) {
            ctl_json_number(&json, "revision", (uint64_t)import->revision);
        }
        ctl_json_end(&json);
        return;
    }
    (void)printf("%s %" PRIu32 " key%s and %zu lease%s into keyspace %s\n",
                 dry_run ? "would import" : "imported", key_count, key_count == 1 ? "" : "s",
                 import->leases.count, import->leases.count == 1 ? "" : "s",
                 import->options->keyspace);
}

/* Fails a dry run like the first step of the import if the keyspace exists. That step cannot be
 * used, because it would cancel any other import or restore of the keyspace. */
static bool check_keyspace_is_new(struct import *import)
{
    Norikv__V1__ListKeyspacesRequest request = NORIKV__V1__LIST_KEYSPACES_REQUEST__INIT;
    const Norikv__V1__ListKeyspacesResponse *response =
        ctl_admin_call(&import->command, "ListKeyspaces", &request.base,
                       &norikv__v1__list_keyspaces_response__descriptor);
    if (response == NULL) {
        return false;
    }
    for (size_t i = 0; i < response->n_keyspaces; i++) {
        if (strcmp(response->keyspaces[i]->name, import->options->keyspace) == 0) {
            (void)ctl_fail("import", "the keyspace already exists; use --replace to replace it");
            import->command.exit = CTL_BAD;
            return false;
        }
    }
    if (response->n_unavailable_shards > 0) {
        import->command.exit = ctl_fail(
            "import", "cannot check whether the keyspace exists, because shards are unavailable");
    }
    return response->n_unavailable_shards == 0;
}

static void run_import(struct import *import)
{
    if (import->options->dry_run && !import->options->replace && !check_keyspace_is_new(import)) {
        return;
    }
    if (!send_step(import, STEP(START))) {
        return;
    }
    ctl_handle_interrupts();
    import->command.waiting = true;
    bool is_complete = add_all_entries(import);
    ctl_progress_clear(&import->progress);
    if (is_complete && send_step(import, STEP(FINISH))) {
        print_result(import);
    } else {
        /* The cluster would otherwise keep the keys for an hour. A finished import is not
         * undone. */
        import->request.n_keys = 0;
        (void)send_step(import, STEP(CANCEL));
    }
}

enum ctl_exit ctl_import_keyspace(const struct ctl_common *common,
                                  const struct ctl_import_options *options, int fd)
{
    struct import import = {
        .command = {.name = "import",
                    .common = *common,
                    .default_timeout_ms = CTL_BULK_TIMEOUT_MS_DEFAULT},
        .options = options,
        .lease_ttl_s =
            options->lease_ttl_ms != 0 ? (options->lease_ttl_ms + 999) / 1000 : LEASE_TTL_S_DEFAULT,
        .request = NORIKV__V1__IMPORT_KEYSPACE_REQUEST__INIT,
    };
    import.request.name = (char *)options->keyspace;
    import.request.import_id = env_posix_random_seed() | 1;
    import.request.replace = options->replace;
    import.request.keys = import.keys;
    nk_arena_init(&import.command.arena, NK_KIB, 0);
    nk_arena_init(&import.arena, BATCH_BYTES, 0);
    nk_map_init(&import.leases);
    ctl_import_input_init(&import.input, fd, CTL_IMPORT_LINE_BYTES_MAX);
    ctl_progress_init(&import.progress, options->dry_run ? "Checked" : "Imported", false);
    if (!options->replace || options->dry_run ||
        ctl_admin_confirm(&import.command, options->yes,
                          "All keys in the keyspace will be replaced.")) {
        run_import(&import);
    }
    ctl_import_input_deinit(&import.input);
    nk_map_deinit(&import.leases);
    nk_arena_deinit(&import.arena);
    return ctl_admin_end(&import.command);
}
