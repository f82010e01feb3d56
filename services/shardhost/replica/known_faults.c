#include "services/shardhost/replica/known_faults.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/service/meta_writer.h"

#define KEY_BYTES    32
#define TABLE_SUFFIX ".sst"

struct known_faults {
    struct host *host;
    struct nk_meta_writer writer;

    /* Maps the key of each fault that this process has found to its value, an owned string. */
    struct nk_map records;

    /* Set if some records are neither durable nor being written. */
    bool unsaved;
};

static struct nk_bytes record_key(uint32_t shard, char out[KEY_BYTES])
{
    (void)snprintf(out, KEY_BYTES, "fault/%" PRIu32, shard);
    return nk_bytes_of_string(out);
}

/* Returns the name of the table in which the fault is, or "". */
static const char *faulty_table(const struct lsm_fault *fault)
{
    const char *slash = strrchr(fault->file, '/');
    return slash != NULL && strstr(slash, TABLE_SUFFIX) != NULL ? slash + 1 : "";
}

void known_faults_add(struct host *host, uint32_t shard, const struct lsm_fault *fault)
{
    struct known_faults *faults = host->known_faults;
    char key[KEY_BYTES];
    nk_free(nk_map_put(&faults->records, record_key(shard, key), nk_strdup(faulty_table(fault))));
    faults->unsaved = true;
    known_faults_save(host);
}

void known_faults_save(struct host *host)
{
    struct known_faults *faults = host->known_faults;
    if (!faults->unsaved || nk_meta_writer_busy(&faults->writer)) {
        return;
    }
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&faults->records, &position); entry != NULL;
         entry = nk_map_next(&faults->records, &position)) {
        nk_meta_writer_put(&faults->writer, nk_bytes_of(entry->key, entry->key_size),
                           nk_bytes_of_string(entry->value));
    }
    if (nk_meta_writer_flush(&faults->writer)) {
        faults->unsaved = false;
        job_counter_begin(&host->jobs);
    }
}

static void on_records_written(void *ctx, enum nk_err err)
{
    struct known_faults *faults = ctx;
    job_counter_end(&faults->host->jobs);
    if (err == NK_OK) {
        known_faults_save(faults->host);
    } else {
        faults->unsaved = true;
    }
}

enum nk_err known_faults_verify_all_tables(struct lsm_db *db)
{
    struct lsm_checkpoint *tables = lsm_checkpoint_begin(db);
    uint64_t number = 0;
    enum nk_err err;
    do {
        uint64_t bytes;
        err = lsm_checkpoint_check_next(tables, &number, &bytes);
    } while (err == NK_OK && number != 0);
    lsm_checkpoint_end(&tables);
    return err;
}

static enum nk_err verify_table(struct lsm_db *db, const char *name)
{
    struct lsm_checkpoint *tables = lsm_checkpoint_begin(db);
    enum nk_err err = lsm_checkpoint_check(tables, name);
    lsm_checkpoint_end(&tables);
    return err;
}

enum nk_err known_faults_verify(struct host *host, uint32_t shard, struct lsm_db *db)
{
    const struct nk_meta *meta = &host->env->meta;
    char key[KEY_BYTES];
    struct nk_buf table = {0};
    enum nk_err err = meta->ops->get(meta->ctx, record_key(shard, key), &table);
    if (err == NK_NOT_FOUND) {
        nk_buf_deinit(&table);
        return NK_OK;
    }
    bool names_table = err == NK_OK && table.size > 0;
    nk_buf_append_u8(&table, '\0');
    err = names_table ? verify_table(db, (const char *)table.data)
                      : known_faults_verify_all_tables(db);
    nk_buf_deinit(&table);
    if (err == NK_OK) {
        /* After a failure, the next start repeats the verification. */
        (void)meta->ops->remove(meta->ctx, record_key(shard, key));
    }
    return err;
}

void known_faults_open(struct host *host)
{
    struct known_faults *faults = nk_alloc_zero(1, sizeof *faults);
    faults->host = host;
    nk_map_init(&faults->records);
    nk_meta_writer_init(&faults->writer, host->env, NK_LANE_READ, on_records_written, faults);
    host->known_faults = faults;
}

void known_faults_close(struct host *host)
{
    struct known_faults *faults = host->known_faults;
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&faults->records, &position); entry != NULL;
         entry = nk_map_next(&faults->records, &position)) {
        nk_free(entry->value);
    }
    nk_map_deinit(&faults->records);
    nk_meta_writer_deinit(&faults->writer);
    nk_free(faults);
    host->known_faults = NULL;
}
