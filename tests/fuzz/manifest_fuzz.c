/* Fuzzes the manifest through lsm_open on an in-memory file system (see "Manifest" in
 * services/shardhost/engine/lsm/FORMAT.md). The first byte selects the mode.
 *
 * In mode 0, the rest is a raw manifest. Mode 1 also fixes the checksums, so that the input reaches
 * the decoder. If the open fails, no file may have changed, and the inspector must report the
 * corruption too. If it succeeds, a flushed write must survive a reopen.
 *
 * In mode 2, the rest is a sequence of writes and flushes, followed by mutations of the resulting
 * manifest. The open must fail or recover the state of some flush. After a single mutation, only
 * the last flush is acceptable. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/hash.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/inspect/inspect.h"
#include "services/shardhost/engine/lsm/manifest.h"
#include "services/shardhost/engine/lsm/names.h"
#include "tests/sim/env/fs.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define DIRECTORY   "d"
#define MANIFEST    DIRECTORY "/" LSM_MANIFEST_NAME
#define SLOT_STRIDE ((size_t)512)
#define RECORDS_AT  ((size_t)1024)

/* The maximum number of table files created for a raw manifest. */
#define TABLES_MAX  64

static const struct lsm_options options = {
    .memtable_bytes = NK_MIB,
    .write_buffer_total_bytes = NK_MIB,
    .block_cache_bytes = 64 * NK_KIB,
    .filter_bits_per_key = 10,
    .compression = LSM_COMPRESSION_NONE,
};

struct fixture {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct lsm_engine *engine;
    struct lsm_db *db;
};

static void fixture_init(struct fixture *fixture)
{
    fixture->sim = sim_fs_new(1);
    fixture->fs = sim_fs_handle(fixture->sim);
    fixture->db = NULL;
    lsm_engine_open(&fixture->fs, &options, &fixture->engine);
}

static void fixture_deinit(struct fixture *fixture)
{
    lsm_close(&fixture->db);
    lsm_engine_close(&fixture->engine);
    sim_fs_free(&fixture->sim);
}

static void put(struct fixture *fixture, const char *key, uint64_t index)
{
    uint8_t value[8];
    nk_put_u64(value, index);
    struct lsm_record record = {
        .key = nk_bytes_of_string(key),
        .value = nk_bytes_of(value, sizeof value),
        .sequence = {1, index},
    };
    lsm_write(fixture->db, &record);
}

/* Commits `index` with a state derived from it, so that recovery can be verified. */
static void commit(struct fixture *fixture, uint64_t index)
{
    uint8_t state[8];
    nk_put_u64(state, ~index);
    lsm_commit(fixture->db, (struct lsm_sequence){1, index}, index,
               nk_bytes_of(state, sizeof state));
}

static void flush(struct fixture *fixture)
{
    lsm_request_flush(fixture->db);
    struct lsm_db *db = NULL;
    while ((db = lsm_engine_pick(fixture->engine, 0)) != NULL) {
        bool more = true;
        while (more) {
            enum nk_err err = lsm_work(db, SIZE_MAX, &more);
            NK_ASSERT(err == NK_OK);
        }
        lsm_work_ended(db, 0);
    }
}

static uint64_t applied_index(struct fixture *fixture)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(fixture->db, &applied, &state);
    NK_ASSERT(lsm_durable(fixture->db).index == applied.index);
    return applied.index;
}

/* Returns a hash of the names and contents of all files. */
static uint64_t digest(const struct fixture *fixture)
{
    if (!sim_fs_exists(fixture->sim, DIRECTORY)) {
        return 0;
    }
    struct nk_buf names = {0};
    struct nk_buf contents = {0};
    sim_fs_list(fixture->sim, DIRECTORY, &names);
    uint64_t result = nk_xxh64(nk_buf_bytes(&names), 0);
    char path[NK_PATH_BYTES_MAX] = DIRECTORY "/";
    size_t used = strlen(path);
    for (size_t i = 0; i < names.size; i++) {
        bool end = names.data[i] == '\n';
        path[used] = end ? '\0' : (char)names.data[i];
        used++;
        if (end) {
            sim_fs_read(fixture->sim, path, &contents);
            result = nk_xxh64(nk_buf_bytes(&contents), result);
            used = strlen(DIRECTORY "/");
        }
    }
    nk_buf_deinit(&names);
    nk_buf_deinit(&contents);
    return result;
}

static void drop_text(void *, struct nk_bytes text)
{
    NK_ASSERT(text.data[text.size - 1] == '\n');
}

/* Runs the inspector and checks that it modifies no file. */
static enum nk_err inspect(struct fixture *fixture, uint64_t *out_corruptions)
{
    struct lsm_inspect inspect_options = {
        .fs = &fixture->fs, .prefix = "", .write = drop_text, .full_keys = true};
    uint64_t before = digest(fixture);
    enum nk_err err = lsm_inspect_manifest(&inspect_options, MANIFEST, out_corruptions);
    NK_ASSERT(digest(fixture) == before);
    return err;
}

/* Opens the database. A failed open must report a fault and modify no file. */
static bool open_database(struct fixture *fixture)
{
    uint64_t corruptions = 0;
    enum nk_err inspected = inspect(fixture, &corruptions);
    uint64_t before = digest(fixture);
    struct lsm_fault fault = {0};
    enum nk_err err = lsm_open(fixture->engine, DIRECTORY, &fixture->db, &fault);
    if (err == NK_OK) {
        return true;
    }
    NK_ASSERT(err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW);
    NK_ASSERT(fault.err == err);
    NK_ASSERT(fault.what[0] != '\0');
    NK_ASSERT(digest(fixture) == before);
    if (strcmp(fault.file, MANIFEST) == 0) {
        NK_ASSERT(inspected == (err == NK_CORRUPT ? NK_OK : err));
        NK_ASSERT(err != NK_CORRUPT || corruptions > 0);
    }
    return false;
}

/* Checks that a flushed write survives a reopen. */
static void use_database(struct fixture *fixture)
{
    uint64_t index = applied_index(fixture);
    put(fixture, "new", index + 1);
    commit(fixture, index + 1);
    flush(fixture);
    lsm_close(&fixture->db);
    bool opened = open_database(fixture);
    NK_ASSERT(opened);
    NK_ASSERT(applied_index(fixture) == index + 1);
    struct lsm_entry entry;
    enum nk_err err = lsm_get(fixture->db, nk_bytes_of_string("new"), LSM_DISK, &entry, NULL);
    NK_ASSERT(err == NK_OK);
    NK_ASSERT(entry.sequence.index == index + 1);
}

/* ---- Raw manifests ---- */

/* Creates a placeholder for each table in the manifest, because lsm_open checks that the files
 * exist. Returns false if the manifest is invalid or has exhausted its log indexes or file numbers,
 * which cannot happen in practice. */
static bool make_tables(struct fixture *fixture, struct nk_bytes manifest)
{
    bool writable = false;
    struct lsm_manifest_state state;
    bool promised;
    uint64_t offset;
    lsm_manifest_state_init(&state);
    if (lsm_manifest_decode(manifest, &state, &promised, &offset) == NK_OK) {
        for (size_t i = 0; i < nk_min_size(state.table_count, TABLES_MAX); i++) {
            char name[LSM_FILE_NAME_BYTES_MAX];
            char path[NK_PATH_BYTES_MAX];
            lsm_table_name(state.tables[i].meta.number, name);
            lsm_path(DIRECTORY, name, path);
            sim_fs_put(fixture->sim, path, nk_bytes_of_string("placeholder"));
        }
        writable = state.position.applied.index < UINT64_MAX &&
                   state.number_next + TABLES_MAX < LSM_TABLE_NUMBER_LIMIT;
    }
    lsm_manifest_state_deinit(&state);
    return writable;
}

static void fuzz_file(struct nk_bytes manifest)
{
    struct fixture fixture;
    fixture_init(&fixture);
    sim_fs_put(fixture.sim, MANIFEST, manifest);
    bool writable = make_tables(&fixture, manifest);
    if (open_database(&fixture)) {
        struct lsm_shape shape;
        lsm_get_shape(fixture.db, &shape);
        struct lsm_entry entry;
        enum nk_err err = lsm_get(fixture.db, nk_bytes_of_string("k"), LSM_DISK, &entry, NULL);
        NK_ASSERT(err == NK_NOT_FOUND || (err == NK_CORRUPT && shape.table_count > 0));
        if (writable) {
            use_database(&fixture);
        }
    }
    fixture_deinit(&fixture);
}

static void fuzz_checksummed_file(struct nk_bytes bytes)
{
    uint8_t *file = nk_alloc(bytes.size + 1);
    memcpy(file, bytes.data, bytes.size);
    for (size_t i = 0; i < 2 && bytes.size >= RECORDS_AT; i++) {
        uint8_t *slot = file + i * SLOT_STRIDE;
        uint32_t crc = nk_crc32c(nk_bytes_of(slot, 12));
        nk_put_u32(slot + 12, nk_crc32c_extend(crc, nk_bytes_of(slot + 16, 16)));
    }
    for (size_t at = RECORDS_AT; bytes.size >= RECORDS_AT && bytes.size - at >= 8;) {
        uint8_t encoded_offset[8];
        size_t size = nk_min_size(nk_get_u32(file + at + 4), bytes.size - at - 8);
        nk_put_u32(file + at + 4, (uint32_t)size);
        nk_put_u64(encoded_offset, at);
        uint32_t crc = nk_crc32c(nk_bytes_of(file + at + 4, 4 + size));
        nk_put_u32(file + at,
                   nk_crc32c_extend(crc, nk_bytes_of(encoded_offset, sizeof encoded_offset)));
        at += 8 + size;
    }
    fuzz_file(nk_bytes_of(file, bytes.size));
    nk_free(file);
}

/* ---- Operation sequences ---- */

#define KEYS        8
#define INDEX_MAX   512
#define FLUSHES_MAX 64

static const char *const keys[KEYS] = {"a", "aa", "ab", "b", "long key with a tail", "m", "x", "y"};

struct history {
    struct fixture fixture;
    uint64_t index;

    /* For each log index, the number of the written key plus 1, or 0 if no key was written. */
    uint8_t written[INDEX_MAX + 1];

    /* The log index of each flush. */
    uint64_t flushed[FLUSHES_MAX];
    size_t flush_count;
};

/* Checks that the database contains exactly the writes up to `index`. */
static void check_state(struct history *history, uint64_t index)
{
    struct fixture *fixture = &history->fixture;
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(fixture->db, &applied, &state);
    if (index > 0) {
        NK_ASSERT(applied.term == 1);
        NK_ASSERT(state.size == 8);
        NK_ASSERT(nk_get_u64(state.data) == ~index);
    }
    struct nk_buf value = {0};
    for (size_t key = 0; key < KEYS; key++) {
        uint64_t newest = index;
        while (newest > 0 && history->written[newest] != key + 1) {
            newest--;
        }
        struct lsm_entry entry;
        enum nk_err err =
            lsm_get(fixture->db, nk_bytes_of_string(keys[key]), LSM_DISK, &entry, &value);
        NK_ASSERT(err == (newest > 0 ? NK_OK : NK_NOT_FOUND));
        if (err == NK_OK) {
            NK_ASSERT(entry.sequence.index == newest);
            NK_ASSERT(value.size == 8);
            NK_ASSERT(nk_get_u64(value.data) == newest);
        }
    }
    nk_buf_deinit(&value);
}

static void run_operation(struct history *history, uint8_t operation)
{
    struct fixture *fixture = &history->fixture;
    switch (operation % 8) {
    case 0:
        if (history->flush_count < FLUSHES_MAX && history->index > 0) {
            flush(fixture);
            history->flushed[history->flush_count++] = history->index;
        }
        break;

    /* Reopen the database. Unflushed writes are lost, because there is no Raft log to replay. */
    case 1:
        history->index = history->flush_count > 0 ? history->flushed[history->flush_count - 1] : 0;
        memset(history->written + history->index + 1, 0, INDEX_MAX - (size_t)history->index);
        lsm_close(&fixture->db);
        NK_ASSERT(open_database(fixture));
        NK_ASSERT(applied_index(fixture) == history->index);
        break;

    /* Advance the applied index without writing a key. */
    case 2:
        if (history->index < INDEX_MAX) {
            commit(fixture, ++history->index);
        }
        break;
    default:
        if (history->index < INDEX_MAX) {
            uint8_t key = operation / 8 % KEYS;
            history->written[++history->index] = (uint8_t)(key + 1);
            put(fixture, keys[key], history->index);
            commit(fixture, history->index);
        }
        break;
    }
}

static void mutate(struct nk_buf *file, struct nk_reader *input)
{
    uint8_t kind = nk_read_u8(input);
    size_t at = nk_read_u16(input) % file->size;
    uint8_t byte = nk_read_u8(input);
    switch (kind % 8) {
    case 0:
        file->size = at;
        break;
    case 1:
        nk_buf_append(file, nk_bytes_of("behind", byte % 7));
        break;
    case 2:
        at -= at % 512;
        memset(file->data + at, 0, nk_min_size(512, file->size - at));
        break;

    /* Copy a range of bytes, possibly a whole record, to the wrong offset. */
    case 3: {
        size_t to = nk_min_size(at + byte, file->size - 1);
        memmove(file->data + to, file->data + at, nk_min_size(128, file->size - to));
        break;
    }
    default:
        file->data[at] ^= byte;
        break;
    }
}

static size_t mutate_file(struct fixture *fixture, struct nk_reader *input)
{
    size_t changes = 0;
    struct nk_buf before = {0};
    struct nk_buf file = {0};
    sim_fs_read(fixture->sim, MANIFEST, &before);
    nk_buf_append(&file, nk_buf_bytes(&before));
    while (nk_reader_remaining(input) >= 4 && file.size > 0) {
        mutate(&file, input);
        changes++;
    }
    if (nk_bytes_equal(nk_buf_bytes(&before), nk_buf_bytes(&file))) {
        changes = 0;
    }
    if (changes > 0) {
        sim_fs_put(fixture->sim, MANIFEST, nk_buf_bytes(&file));
    }
    nk_buf_deinit(&before);
    nk_buf_deinit(&file);
    return changes;
}

static void check_after(struct history *history, size_t changes)
{
    struct fixture *fixture = &history->fixture;
    uint64_t last = history->flushed[history->flush_count - 1];
    if (!open_database(fixture)) {
        NK_ASSERT(changes > 0);
        return;
    }
    uint64_t index = applied_index(fixture);
    bool known = index == 0;
    for (size_t i = 0; i < history->flush_count; i++) {
        known |= history->flushed[i] == index;
    }
    NK_ASSERT(known);
    if (changes <= 1) {
        NK_ASSERT(index == last);
    }
    check_state(history, index);
    use_database(fixture);
}

static void fuzz_history(struct nk_reader *input)
{
    static struct history history;
    memset(&history, 0, sizeof history);
    fixture_init(&history.fixture);
    NK_ASSERT(lsm_open(history.fixture.engine, DIRECTORY, &history.fixture.db, NULL) == NK_OK);
    size_t count = nk_read_u8(input);
    for (size_t i = 0; i < count && nk_reader_remaining(input) > 0; i++) {
        run_operation(&history, nk_read_u8(input));
    }
    if (history.flush_count > 0) {
        lsm_close(&history.fixture.db);
        check_after(&history, mutate_file(&history.fixture, input));
    }
    fixture_deinit(&history.fixture);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    uint8_t mode = nk_read_u8(&input);
    if (input.failed || mode > 2) {
        return 0;
    }
    struct nk_bytes rest = nk_bytes_of(input.next, nk_reader_remaining(&input));
    if (mode == 0) {
        fuzz_file(rest);
    } else if (mode == 1) {
        fuzz_checksummed_file(rest);
    } else {
        fuzz_history(&input);
    }
    return 0;
}
