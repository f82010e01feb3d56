/* The "facts" table holds the role's records, and the unnamed table holds the format version and a
 * checksum (see FORMAT.md).
 *
 * LMDB cannot grow its file beyond the size of the memory map. The map starts small and doubles
 * whenever a transaction fills it. Resizing is safe because each call runs a single transaction
 * under the mutex, so no other transaction is open.
 *
 * The file is verified before LMDB opens it. After that, the checksum is updated incrementally in
 * memory. It is never recomputed from the file, because a commit could then make corrupt data look
 * valid. */
#include "common/meta_lmdb/meta_lmdb.h"

#include <errno.h>
#include <lmdb.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/meta_lmdb/verify.h"
#include "common/service/mutex.h"

#define KEY_BYTES_MAX   ((size_t)255)
#define VALUE_BYTES_MAX ((size_t)(64 * NK_KIB))
#define MAP_BYTES_FIRST ((size_t)(1 * NK_MIB))
#define FILE_MODE       0600

struct nk_meta_lmdb {
    /* Serializes all calls, because LMDB's own locking is disabled. */
    struct nk_mutex mutex;
    char *directory;

    /* NULL after an attempt to reopen the environment has failed. */
    MDB_env *env;
    MDB_dbi unnamed;
    MDB_dbi facts;

    /* The sum of meta_fact_crc over all committed records. */
    uint32_t sum;

    /* The ID of the last transaction that was committed. */
    uint64_t transaction;

    /* A power of two between MAP_BYTES_FIRST and NK_META_LMDB_BYTES_MAX. */
    size_t map_bytes;

    /* The errno value or LMDB error code of a failed open. */
    int last_code;
};

static enum nk_err err_from_lmdb(int code)
{
    switch (code) {
    case 0:
        return NK_OK;
    case MDB_NOTFOUND:
        return NK_NOT_FOUND;
    case MDB_MAP_FULL:
    case ENOSPC:
    case EDQUOT:
    case EFBIG:
        return NK_NO_SPACE;
    case MDB_INVALID:
    case MDB_CORRUPTED:
    case MDB_PAGE_NOTFOUND:
    case MDB_INCOMPATIBLE:
        return NK_CORRUPT;
    default:
        return NK_IO;
    }
}

static MDB_val val_of(struct nk_bytes bytes)
{
    MDB_val val = {bytes.size, (void *)bytes.data};
    return val;
}

static struct nk_bytes bytes_of(MDB_val val)
{
    return nk_bytes_of(val.mv_data, val.mv_size);
}

/* Doubles the size of the map, up to NK_META_LMDB_BYTES_MAX. No transaction may be open. */
static int grow_map(struct nk_meta_lmdb *lmdb)
{
    if (lmdb->map_bytes >= NK_META_LMDB_BYTES_MAX) {
        return MDB_MAP_FULL;
    }
    int code = mdb_env_set_mapsize(lmdb->env, lmdb->map_bytes * 2);
    if (code == 0) {
        lmdb->map_bytes *= 2;
    }
    return code;
}

static int put_unnamed(const struct nk_meta_lmdb *lmdb, MDB_txn *txn, const char *key,
                       struct nk_bytes value)
{
    MDB_val mdb_key = val_of(nk_bytes_of_string(key));
    MDB_val mdb_value = val_of(value);
    return mdb_put(txn, lmdb->unnamed, &mdb_key, &mdb_value, 0);
}

/* Writes the version and the checksum, and commits. Frees the transaction even on failure. */
static int commit_with_checksum(struct nk_meta_lmdb *lmdb, MDB_txn *txn, uint32_t sum)
{
    uint8_t version[4];
    uint8_t checksum[META_CHECKSUM_BYTES];
    nk_put_u32(version, META_FORMAT_VERSION);
    uint64_t transaction = mdb_txn_id(txn);
    meta_checksum_encode(transaction, sum, checksum);
    int code = put_unnamed(lmdb, txn, META_FORMAT_KEY, nk_bytes_of(version, sizeof version));
    if (code == 0) {
        code = put_unnamed(lmdb, txn, META_CHECKSUM_KEY, nk_bytes_of(checksum, sizeof checksum));
    }
    if (code != 0) {
        mdb_txn_abort(txn);
        return code;
    }
    errno = 0;
    code = mdb_txn_commit(txn);
    if (code == 0) {
        lmdb->sum = sum;
        lmdb->transaction = transaction;
    }

    /* If only some of the pages fit on the disk, no system call fails, and LMDB returns EIO. */
    return code == EIO && errno != EIO ? ENOSPC : code;
}

/* ---- Open ---- */

/* Reads data.mdb, treating a missing file as empty. Returns 0 or an errno value. */
static int read_file(const char *directory, struct nk_buf *out)
{
    char path[NK_PATH_BYTES_MAX + 16];
    (void)snprintf(path, sizeof path, "%s/data.mdb", directory);
    FILE *file = fopen(path, "rbe");
    if (file == NULL) {
        return errno == ENOENT ? 0 : errno;
    }
    uint8_t part[16 * NK_KIB];
    size_t size;
    while (out->size < NK_META_LMDB_BYTES_MAX && (size = fread(part, 1, sizeof part, file)) > 0) {
        nk_buf_append(out, nk_bytes_of(part, size));
    }
    int code = ferror(file) ? errno : 0;
    (void)fclose(file);
    return code;
}

/* Saves an error code for the error message, and converts it to an nk_err. */
static enum nk_err record_result(struct nk_meta_lmdb *lmdb, int code)
{
    lmdb->last_code = code;
    return err_from_lmdb(code);
}

static enum nk_err verify_file(struct nk_meta_lmdb *lmdb, const char *directory,
                               struct meta_verified *out_verified)
{
    struct nk_buf file = {0};
    enum nk_err err = record_result(lmdb, read_file(directory, &file));
    if (err == NK_OK) {
        err = meta_verify(nk_buf_bytes(&file), out_verified);
    }
    nk_buf_deinit(&file);
    return err;
}

static int open_tables(struct nk_meta_lmdb *lmdb, bool write_checksum)
{
    MDB_txn *txn;
    int code = mdb_txn_begin(lmdb->env, NULL, 0, &txn);
    if (code != 0) {
        return code;
    }
    code = mdb_dbi_open(txn, NULL, 0, &lmdb->unnamed);
    if (code == 0) {
        code = mdb_dbi_open(txn, META_FACTS_KEY, MDB_CREATE, &lmdb->facts);
    }
    if (code != 0) {
        mdb_txn_abort(txn);
        return code;
    }
    return write_checksum ? commit_with_checksum(lmdb, txn, lmdb->sum) : mdb_txn_commit(txn);
}

/* Opens LMDB's environment, and sets *out_transaction to the ID of its newest transaction. */
static int open_lmdb(struct nk_meta_lmdb *lmdb, uint64_t *out_transaction)
{
    int code = mdb_env_create(&lmdb->env);
    if (code != 0) {
        lmdb->env = NULL;
        return code;
    }
    code = mdb_env_set_maxdbs(lmdb->env, 1);
    if (code == 0) {
        code = mdb_env_set_mapsize(lmdb->env, lmdb->map_bytes);
    }
    if (code == 0) {
        /* LMDB's lock file is not needed because the role's lock and the mutex already provide
         * exclusion. It is also a sparse mapped file, so touching it on a full disk would raise
         * SIGBUS. */
        code = mdb_env_open(lmdb->env, lmdb->directory, MDB_NOTLS | MDB_NOLOCK, FILE_MODE);
    }
    /* Grow the map until it covers the existing file. */
    while (code == 0) {
        MDB_envinfo info;
        code = mdb_env_info(lmdb->env, &info);
        if (code == 0 && info.me_mapsize <= lmdb->map_bytes) {
            *out_transaction = info.me_last_txnid;
            break;
        }
        code = code == 0 ? grow_map(lmdb) : code;
    }
    return code;
}

static enum nk_err open_env(struct nk_meta_lmdb *lmdb)
{
    struct meta_verified verified;
    enum nk_err err = verify_file(lmdb, lmdb->directory, &verified);
    if (err != NK_OK) {
        return err;
    }
    lmdb->sum = verified.sum;
    int code = open_lmdb(lmdb, &lmdb->transaction);
    if (code == 0) {
        code = open_tables(lmdb, verified.version == 0);
    }
    return record_result(lmdb, code);
}

/* Begins a transaction. After a failed write of a header, LMDB returns MDB_PANIC until the
 * environment is reopened. A full disk is enough to cause that on a copy-on-write file system. The
 * reopened file is used only if the failed transaction has not taken effect, because the checksum
 * in memory would otherwise be outdated. */
static int begin_transaction(struct nk_meta_lmdb *lmdb, unsigned flags, MDB_txn **out_txn)
{
    int code = lmdb->env != NULL ? mdb_txn_begin(lmdb->env, NULL, flags, out_txn) : MDB_PANIC;
    if (code != MDB_PANIC) {
        return code;
    }
    mdb_env_close(lmdb->env);
    uint64_t transaction = 0;
    code = open_lmdb(lmdb, &transaction);
    if (code == 0) {
        code = transaction == lmdb->transaction ? open_tables(lmdb, false) : MDB_PANIC;
    }
    if (code != 0) {
        mdb_env_close(lmdb->env);
        lmdb->env = NULL;
        return code;
    }
    return mdb_txn_begin(lmdb->env, NULL, flags, out_txn);
}

static void describe_open_error(const struct nk_meta_lmdb *lmdb, enum nk_err err,
                                const char *directory, struct nk_text *reason)
{
    nk_text_printf(reason, "%s/data.mdb: ", directory);
    switch (err) {
    case NK_CORRUPT:
        nk_text_add(reason, "corrupt or not a NoriKV metadata file");
        break;
    case NK_FORMAT_TOO_NEW:
        nk_text_add(reason, "written by a newer version of NoriKV; the file was not modified");
        break;
    case NK_UNSUPPORTED:
        nk_text_add(reason, "written by a version before 0.10.0; the file was not modified");
        break;
    case NK_NO_SPACE:
        nk_text_add(reason, "no space left");
        break;
    default:
        nk_text_printf(reason, "cannot be opened: %s",
                       lmdb->last_code != 0 ? mdb_strerror(lmdb->last_code) : nk_err_name(err));
        break;
    }
}

enum nk_err nk_meta_lmdb_open(const char *directory, struct nk_meta_lmdb **out_lmdb,
                              struct nk_text *reason)
{
    NK_ASSERT(strlen(directory) < NK_PATH_BYTES_MAX);
    struct nk_meta_lmdb *lmdb = nk_alloc_zero(1, sizeof *lmdb);
    lmdb->directory = nk_strdup(directory);
    lmdb->map_bytes = MAP_BYTES_FIRST;
    nk_mutex_init(&lmdb->mutex);
    enum nk_err err = open_env(lmdb);
    if (err != NK_OK) {
        describe_open_error(lmdb, err, directory, reason);
        nk_meta_lmdb_close(&lmdb);
        return err;
    }
    *out_lmdb = lmdb;
    return NK_OK;
}

void nk_meta_lmdb_close(struct nk_meta_lmdb **lmdb)
{
    if (lmdb == NULL || *lmdb == NULL) {
        return;
    }
    mdb_env_close((*lmdb)->env);
    nk_mutex_deinit(&(*lmdb)->mutex);
    nk_free((*lmdb)->directory);
    nk_free(*lmdb);
    *lmdb = NULL;
}

/* ---- nk_meta operations ---- */

static bool key_valid(struct nk_bytes key)
{
    return key.size > 0 && key.size <= KEY_BYTES_MAX;
}

static enum nk_err read_value(struct nk_meta_lmdb *lmdb, struct nk_bytes key,
                              struct nk_buf *out_value)
{
    MDB_txn *txn;
    int code = begin_transaction(lmdb, MDB_RDONLY, &txn);
    if (code != 0) {
        return err_from_lmdb(code);
    }
    MDB_val mdb_key = val_of(key);
    MDB_val value;
    code = mdb_get(txn, lmdb->facts, &mdb_key, &value);
    if (code == 0) {
        nk_buf_clear(out_value);
        nk_buf_append(out_value, bytes_of(value));
    }
    mdb_txn_abort(txn);
    return err_from_lmdb(code);
}

/* Runs one transaction that stores `value`, or removes the key if `value` is NULL. */
static int try_update_key(struct nk_meta_lmdb *lmdb, struct nk_bytes key,
                          const struct nk_bytes *value)
{
    MDB_txn *txn;
    int code = begin_transaction(lmdb, 0, &txn);
    if (code != 0) {
        return code;
    }
    MDB_val mdb_key = val_of(key);
    MDB_val before;
    code = mdb_get(txn, lmdb->facts, &mdb_key, &before);
    uint32_t sum = lmdb->sum - (code == 0 ? meta_fact_crc(key, bytes_of(before)) : 0);
    if (value != NULL && (code == 0 || code == MDB_NOTFOUND)) {
        MDB_val mdb_value = val_of(*value);
        sum += meta_fact_crc(key, *value);
        code = mdb_put(txn, lmdb->facts, &mdb_key, &mdb_value, 0);
    } else if (code == 0) {
        code = mdb_del(txn, lmdb->facts, &mdb_key, NULL);
    }
    if (code != 0) {
        mdb_txn_abort(txn);
        return code == MDB_NOTFOUND && value == NULL ? 0 : code;
    }
    return commit_with_checksum(lmdb, txn, sum);
}

static enum nk_err update_key(struct nk_meta_lmdb *lmdb, struct nk_bytes key,
                              const struct nk_bytes *value)
{
    nk_mutex_lock(&lmdb->mutex);
    int code = try_update_key(lmdb, key, value);
    while (code == MDB_MAP_FULL) {
        code = grow_map(lmdb);
        if (code != 0) {
            break;
        }
        code = try_update_key(lmdb, key, value);
    }
    nk_mutex_unlock(&lmdb->mutex);
    return err_from_lmdb(code);
}

static enum nk_err meta_get(void *ctx, struct nk_bytes key, struct nk_buf *out_value)
{
    struct nk_meta_lmdb *lmdb = ctx;
    NK_ASSERT(key_valid(key));
    nk_mutex_lock(&lmdb->mutex);
    enum nk_err err = read_value(lmdb, key, out_value);
    nk_mutex_unlock(&lmdb->mutex);
    return err;
}

static enum nk_err meta_put(void *ctx, struct nk_bytes key, struct nk_bytes value)
{
    NK_ASSERT(key_valid(key));
    return value.size > VALUE_BYTES_MAX ? NK_TOO_LARGE : update_key(ctx, key, &value);
}

static enum nk_err meta_remove(void *ctx, struct nk_bytes key)
{
    NK_ASSERT(key_valid(key));
    return update_key(ctx, key, NULL);
}

static enum nk_err
meta_list(void *ctx, struct nk_bytes prefix,
          void (*visit)(void *visitor, struct nk_bytes key, struct nk_bytes value), void *visitor)
{
    struct nk_meta_lmdb *lmdb = ctx;
    MDB_txn *txn;
    MDB_cursor *cursor;
    nk_mutex_lock(&lmdb->mutex);
    int code = begin_transaction(lmdb, MDB_RDONLY, &txn);
    if (code != 0) {
        nk_mutex_unlock(&lmdb->mutex);
        return err_from_lmdb(code);
    }
    code = mdb_cursor_open(txn, lmdb->facts, &cursor);
    if (code == 0) {
        MDB_val key = val_of(prefix);
        MDB_val value;
        code = mdb_cursor_get(cursor, &key, &value, prefix.size > 0 ? MDB_SET_RANGE : MDB_FIRST);
        while (code == 0 && nk_bytes_starts_with(bytes_of(key), prefix)) {
            visit(visitor, bytes_of(key), bytes_of(value));
            code = mdb_cursor_get(cursor, &key, &value, MDB_NEXT);
        }
        mdb_cursor_close(cursor);
    }
    mdb_txn_abort(txn);
    nk_mutex_unlock(&lmdb->mutex);
    return code == MDB_NOTFOUND ? NK_OK : err_from_lmdb(code);
}

struct nk_meta nk_meta_lmdb_interface(struct nk_meta_lmdb *lmdb)
{
    static const struct nk_meta_ops ops = {meta_get, meta_put, meta_remove, meta_list};
    struct nk_meta meta = {&ops, lmdb};
    return meta;
}
