/* Reads the input as a snapshot or db file of etcd. Only the metadata of a db file has checksums,
 * so mutations of the other pages reach the parser. A file must be rejected with a one-line
 * message, or yield the same keys as a replay of its records into a map. */

#include <sys/mman.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/map.h"
#include "proto/binary.h"
#include "services/ctl/etcd/etcd.h"

/* This limit is low enough that the seeds need several passes. */
#define RECORDS_PER_PASS   40

#define DELETION_KEY_BYTES 18

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_progress(void *, const char *step, int percent)
{
    NK_ASSERT(step[0] != '\0' && percent >= -1 && percent <= 100);
}

static void remove_key(struct nk_map *model, struct nk_bytes key)
{
    Mvccpb__KeyValue *kv = nk_map_remove(model, key);
    if (kv != NULL) {
        mvccpb__key_value__free_unpacked(kv, NULL);
    }
}

static bool replay_record(void *model, struct nk_bytes key, struct nk_bytes value)
{
    Mvccpb__KeyValue *kv = mvccpb__key_value__unpack(NULL, value.size, value.data);
    NK_ASSERT(kv != NULL);
    remove_key(model, nk_bytes_of_binary(kv->key));
    if (key.size == DELETION_KEY_BYTES || value.size == 0) {
        mvccpb__key_value__free_unpacked(kv, NULL);
    } else {
        (void)nk_map_put(model, nk_bytes_of_binary(kv->key), kv);
    }
    return true;
}

static bool check_key(void *model, const Mvccpb__KeyValue *kv)
{
    const Mvccpb__KeyValue *expected = nk_map_get(model, nk_bytes_of_binary(kv->key));
    NK_ASSERT(expected != NULL && kv->key.len > 0 && kv->version > 0);
    NK_ASSERT(kv->mod_revision == expected->mod_revision && kv->lease == expected->lease);
    NK_ASSERT(nk_bytes_equal(nk_bytes_of_binary(kv->value), nk_bytes_of_binary(expected->value)));
    remove_key(model, nk_bytes_of_binary(kv->key));
    return true;
}

static void check_contents(const struct etcd_snapshot *snapshot, struct nk_text *reason)
{
    struct nk_map model;
    nk_map_init(&model);
    bool ok = bolt_file_visit(&snapshot->file, "key", replay_record, &model, reason);
    NK_ASSERT(ok && model.count == snapshot->key_count);
    ok = etcd_snapshot_visit(snapshot, check_key, &model, reason);
    NK_ASSERT(ok && model.count == 0);
    nk_map_deinit(&model);
    for (size_t i = 0; i < snapshot->lease_count; i++) {
        const struct etcd_snapshot_lease *lease = &snapshot->leases[i];
        NK_ASSERT(lease->ttl_s > 0);
        NK_ASSERT(etcd_snapshot_lease_ttl_s(snapshot, lease->id) == lease->ttl_s);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    int fd = memfd_create("input", 0);
    NK_ASSERT(fd >= 0);
    ssize_t written = size > 0 ? pwrite(fd, data, size, 0) : 0;
    NK_ASSERT(written == (ssize_t)size);

    char memory[1024];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    const struct etcd_snapshot_options options = {.records_per_pass = RECORDS_PER_PASS,
                                                  .on_progress = check_progress};
    struct etcd_snapshot snapshot;
    bool ok = etcd_snapshot_open(&snapshot, fd, &options, &reason);
    NK_ASSERT(ok == (reason.size == 0) && memchr(memory, '\n', reason.size) == NULL);
    if (ok) {
        check_contents(&snapshot, &reason);
    }
    etcd_snapshot_deinit(&snapshot);
    (void)close(fd);
    return 0;
}
