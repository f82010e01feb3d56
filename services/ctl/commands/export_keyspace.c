#include "services/ctl/commands/export_keyspace.h"

#include <unistd.h>

#include "common/etcd_file/etcd_file.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/progress.h"

/* Writes the part of the file that a response completes. Returns why that failed, or NULL. */
static const char *write_page(struct etcd_snapshot_writer *writer,
                              const Norikv__V1__ExportKeyspaceResponse *page)
{
    struct nk_buf output = {};
    enum nk_err err = etcd_snapshot_writer_add(writer, page, &output);
    int error = err == NK_OK && output.size > 0 ? ctl_write_output(nk_buf_bytes(&output)) : 0;
    nk_buf_deinit(&output);
    return err != NK_OK
               ? "the keys do not match the counters of the keyspace; run norikvctl compare"
           : error != 0 ? strerror(error)
                        : nullptr;
}

static void export_pages(struct ctl_admin *command, Norikv__V1__ExportKeyspaceRequest *request)
{
    struct etcd_snapshot_writer *writer = etcd_snapshot_writer_new();
    struct ctl_progress progress;
    ctl_progress_init(&progress, "Exported", false);

    /* Holds the previous response, to whose cursor the request points. */
    struct nk_arena previous;
    nk_arena_init(&previous, NK_KIB, 0);
    uint64_t key_count = 0;
    do {
        nk_arena_init(&command->arena, 64 * NK_KIB, 0);
        const Norikv__V1__ExportKeyspaceResponse *page =
            ctl_admin_call(command, "ExportKeyspace", &request->base,
                           &norikv__v1__export_keyspace_response__descriptor);
        nk_arena_deinit(&previous);
        previous = command->arena;
        if (page == nullptr) {
            break;
        }
        const char *problem = write_page(writer, page);
        if (problem != nullptr) {
            ctl_progress_clear(&progress);
            command->exit = ctl_fail(command->name, problem);
            break;
        }
        key_count += page->n_keys;
        ctl_progress_update(&progress, key_count,
                            (int)(100 * key_count / nk_max_u64(page->key_count, 1)));
        request->cursor = page->cursor;
    } while (request->cursor != nullptr);
    ctl_progress_clear(&progress);
    etcd_snapshot_writer_free(&writer);
}

enum ctl_exit ctl_export_keyspace(const struct ctl_common *common, const char *keyspace)
{
    if (isatty(STDOUT_FILENO)) {
        return ctl_fail("export", "cannot write a snapshot to a terminal; redirect the output");
    }
    struct ctl_admin command = {
        .name = "export", .common = *common, .default_timeout_ms = CTL_BULK_TIMEOUT_MS_DEFAULT};
    Norikv__V1__ExportKeyspaceRequest request = NORIKV__V1__EXPORT_KEYSPACE_REQUEST__INIT;
    request.name = (char *)(uintptr_t)keyspace;
    client_keep_connection(true);
    export_pages(&command, &request);
    client_keep_connection(false);

    /* A keyspace that does not exist is an error too, because the output is not a snapshot. */
    return ctl_admin_end(&command) == CTL_OK ? CTL_OK : CTL_FAILURE;
}
