/* Inspects intact and corrupted copies of the golden databases (tests/golden/lsm). Every corrupted
 * byte must be reported, and must not hide more data than necessary. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/engine/lsm/manifest_state.h"
#include "services/shardhost/engine/lsm/inspect/inspect.h"
#include "services/shardhost/engine/lsm/manifest.h"
#include "tests/unit/shardhost/engine/lsm/manifest_file.h"

TestSuite(lsm_inspect, .timeout = 600);

#define LINES_MAX 256

/* A database in the root of an in-memory file system, and the output of the last inspection. */
struct fixture {
    struct sim_fs *sim;
    struct nk_fs fs;
    struct nk_buf text;
    struct lsm_inspect inspect;
};

static void append(void *ctx, struct nk_bytes text)
{
    nk_buf_append(ctx, text);
}

static void read_golden(const char *compression, const char *name, struct nk_buf *out)
{
    char path[sizeof GOLDEN_DIRECTORY + 128];
    (void)snprintf(path, sizeof path, "%s/v2/%s/%s", GOLDEN_DIRECTORY, compression, name);
    FILE *file = fopen(path, "rb");
    cr_assert_not_null(file, "%s", path);
    static uint8_t bytes[1 << 17];
    size_t size = fread(bytes, 1, sizeof bytes, file);
    (void)fclose(file);
    nk_buf_clear(out);
    nk_buf_append(out, nk_bytes_of(bytes, size));
}

static void put_golden(struct fixture *fixture, const char *compression, const char *name)
{
    struct nk_buf bytes = {0};
    read_golden(compression, name, &bytes);
    sim_fs_put(fixture->sim, name, nk_buf_bytes(&bytes));
    nk_buf_deinit(&bytes);
}

static void fixture_init(struct fixture *fixture, const char *compression)
{
    memset(fixture, 0, sizeof *fixture);
    fixture->sim = sim_fs_new(1);
    fixture->fs = sim_fs_handle(fixture->sim);
    fixture->inspect = (struct lsm_inspect){
        .fs = &fixture->fs,
        .prefix = "",
        .write = append,
        .ctx = &fixture->text,
        .entries = true,
        .full_keys = true,
        .check = true,
    };
    put_golden(fixture, compression, "manifest");
    put_golden(fixture, compression, "0000000001.sst");
    put_golden(fixture, compression, "0000000002.sst");
}

static void fixture_deinit(struct fixture *fixture)
{
    nk_buf_deinit(&fixture->text);
    sim_fs_free(&fixture->sim);
}

/* ---- Parsing the output ---- */

/* Splits `text` into lines in place and returns their number. */
static size_t split_lines(struct nk_buf *text, char *lines[LINES_MAX])
{
    size_t count = 0;
    nk_buf_append_u8(text, 0);
    char *at = (char *)text->data;
    for (char *line = strsep(&at, "\n"); line != NULL && *line != '\0'; line = strsep(&at, "\n")) {
        cr_assert_lt(count, LINES_MAX);
        lines[count++] = line;
    }
    return count;
}

static bool starts_with(const char *line, const char *with)
{
    return strncmp(line, with, strlen(with)) == 0;
}

/* The output for an intact file, with the byte range of the file that each line describes. */
struct baseline {
    struct nk_buf text;
    char *lines[LINES_MAX];

    /* Each line describes the bytes in [first, limit). */
    size_t first[LINES_MAX];
    size_t limit[LINES_MAX];
    size_t count;
};

/* Builds a baseline from `text`. Lines that start with `head` define a byte range, whose length is
 * the field `size` plus `extra`. The following lines that start with `detail` describe that
 * range. */
static void take_baseline(struct baseline *baseline, struct nk_buf *text, const char *head,
                          const char *size, size_t extra, const char *detail)
{
    memset(baseline, 0, sizeof *baseline);
    nk_buf_append(&baseline->text, nk_buf_bytes(text));
    char *lines[LINES_MAX];
    size_t count = split_lines(&baseline->text, lines);
    unsigned long offset = 0;
    unsigned long bytes = 0;
    for (size_t i = 0; i < count; i++) {
        if (starts_with(lines[i], head)) {
            const char *at = strstr(lines[i], size);
            cr_assert_not_null(at);
            cr_assert_eq(sscanf(lines[i] + strlen(head), " offset=%lu", &offset), 1);
            cr_assert_eq(sscanf(at + strlen(size), "%lu", &bytes), 1);
        } else if (starts_with(lines[i], detail)) {
            size_t n = baseline->count++;
            baseline->lines[n] = lines[i];
            baseline->first[n] = offset;
            baseline->limit[n] = offset + bytes + extra;
        }
    }
    cr_assert_gt(baseline->count, 3);
}

/* Returns whether corruption at `offset` may hide the given detail line. In a table, the data
 * blocks are followed by the index and the footer, on which every record depends. A manifest is
 * read only up to the corruption. */
static bool may_be_lost(const struct baseline *baseline, size_t detail, size_t offset,
                        bool is_manifest)
{
    if (is_manifest) {
        return offset >= baseline->first[0] && offset < baseline->limit[detail];
    }
    return offset >= baseline->limit[baseline->count - 1] ||
           (offset >= baseline->first[detail] && offset < baseline->limit[detail]);
}

/* Checks that every detail line is present and unchanged, except those that the corruption may
 * hide. */
static void check_details(const struct baseline *baseline, struct nk_buf *text, const char *detail,
                          size_t offset, bool is_manifest)
{
    char *lines[LINES_MAX];
    size_t count = split_lines(text, lines);
    size_t line = 0;
    for (size_t expected = 0; expected < baseline->count; expected++) {
        while (line < count && !starts_with(lines[line], detail)) {
            line++;
        }
        if (line < count && strcmp(lines[line], baseline->lines[expected]) == 0) {
            line++;
        } else {
            cr_assert(may_be_lost(baseline, expected, offset, is_manifest), "offset %zu: %s",
                      offset, baseline->lines[expected]);
        }
    }
    while (line < count && !starts_with(lines[line], detail)) {
        line++;
    }
    cr_assert_eq(line, count, "offset %zu: unexpected extra line", offset);
}

static uint64_t inspect_table(struct fixture *fixture, const char *name)
{
    uint64_t corruptions = 0;
    nk_buf_clear(&fixture->text);
    cr_assert_eq(lsm_inspect_table(&fixture->inspect, name, &corruptions), NK_OK);
    return corruptions;
}

static uint64_t inspect_manifest(struct fixture *fixture)
{
    uint64_t corruptions = 0;
    nk_buf_clear(&fixture->text);
    cr_assert_eq(lsm_inspect_manifest(&fixture->inspect, "manifest", &corruptions), NK_OK);
    return corruptions;
}

static uint64_t inspect_shard(struct fixture *fixture)
{
    uint64_t corruptions = 0;
    nk_buf_clear(&fixture->text);
    cr_assert_eq(lsm_inspect_shard(&fixture->inspect, &corruptions), NK_OK);
    return corruptions;
}

/* ---- Single-byte corruption ---- */

/* Inspects a file with one byte corrupted. Returns false if the file then appears to have a newer
 * format version. */
static bool flip_and_inspect(struct fixture *fixture, const char *name, uint64_t offset,
                             enum nk_err (*inspect)(const struct lsm_inspect *, const char *,
                                                    uint64_t *),
                             uint64_t *out_corruptions)
{
    uint8_t mask = offset % 3 == 0 ? 0xff : (uint8_t)(1u << (offset % 8));
    *out_corruptions = 0;
    nk_buf_clear(&fixture->text);
    sim_fs_flip_bits(fixture->sim, name, offset, mask);
    enum nk_err err = inspect(&fixture->inspect, name, out_corruptions);
    sim_fs_flip_bits(fixture->sim, name, offset, mask);
    cr_assert(err == NK_OK || err == NK_FORMAT_TOO_NEW, "offset %u", (unsigned)offset);
    return err == NK_OK;
}

static void flip_table(const char *compression, const char *name, size_t stride)
{
    struct fixture fixture;
    struct baseline baseline;
    struct nk_buf file = {0};
    fixture_init(&fixture, compression);
    sim_fs_read(fixture.sim, name, &file);
    cr_assert_eq(inspect_table(&fixture, name), 0);
    take_baseline(&baseline, &fixture.text, "block", " stored=", 9, "record ");
    for (size_t offset = 0; offset < file.size; offset += stride) {
        uint64_t corruptions = 0;
        bool inspected = flip_and_inspect(&fixture, name, offset, lsm_inspect_table, &corruptions);
        cr_assert(inspected, "%s %zu", compression, offset);
        cr_assert_gt(corruptions, 0, "%s %zu", compression, offset);
        check_details(&baseline, &fixture.text, "record ", offset, false);
    }
    nk_buf_deinit(&baseline.text);
    nk_buf_deinit(&file);
    fixture_deinit(&fixture);
}

Test(lsm_inspect, reports_every_corrupt_table_byte)
{
    flip_table("none", "0000000002.sst", 23);
    flip_table("lz4", "0000000001.sst", 1);
    flip_table("zstd", "0000000002.sst", 1);
}

static bool is_checked(size_t offset)
{
    return offset < 32 || (offset >= 512 && offset < 544) || offset >= 1024;
}

Test(lsm_inspect, reports_every_corrupt_manifest_byte)
{
    struct fixture fixture;
    struct baseline baseline;
    struct nk_buf file = {0};
    fixture_init(&fixture, "none");
    sim_fs_read(fixture.sim, "manifest", &file);
    cr_assert_eq(inspect_manifest(&fixture), 0);
    take_baseline(&baseline, &fixture.text, "record", " bytes=", 0, "edit ");
    for (size_t offset = 0; offset < file.size; offset++) {
        uint64_t corruptions = 0;
        bool inspected =
            flip_and_inspect(&fixture, "manifest", offset, lsm_inspect_manifest, &corruptions);
        cr_assert(inspected, "%zu", offset);
        cr_assert_eq(corruptions > 0, is_checked(offset), "%zu", offset);
        check_details(&baseline, &fixture.text, "edit ", offset, true);
    }
    nk_buf_deinit(&baseline.text);
    nk_buf_deinit(&file);
    fixture_deinit(&fixture);
}

Test(lsm_inspect, reports_truncated_table)
{
    struct fixture fixture;
    struct nk_buf file = {0};
    fixture_init(&fixture, "lz4");
    sim_fs_read(fixture.sim, "0000000002.sst", &file);
    for (size_t size = 0; size < file.size; size++) {
        sim_fs_put(fixture.sim, "0000000002.sst", nk_bytes_of(file.data, size));
        cr_assert_gt(inspect_table(&fixture, "0000000002.sst"), 0, "%zu", size);
    }
    nk_buf_deinit(&file);
    fixture_deinit(&fixture);
}

Test(lsm_inspect, reports_truncated_manifest)
{
    struct fixture fixture;
    struct nk_buf file = {0};
    fixture_init(&fixture, "lz4");
    sim_fs_read(fixture.sim, "manifest", &file);
    for (size_t size = 0; size < file.size; size++) {
        sim_fs_put(fixture.sim, "manifest", nk_bytes_of(file.data, size));
        cr_assert_gt(inspect_manifest(&fixture), 0, "%zu", size);
    }
    nk_buf_deinit(&file);
    fixture_deinit(&fixture);
}

/* ---- Invalid manifests with valid checksums ---- */

/* Returns whether inspecting the manifest reports exactly one problem that contains `what`, or no
 * problem if `what` is NULL. */
static bool reports_problem(struct fixture *fixture, const struct nk_buf *payload, const char *what)
{
    manifest_file_put(fixture->sim, "manifest", nk_buf_bytes(payload), 0);
    uint64_t corruptions = inspect_manifest(fixture);
    nk_buf_append_u8(&fixture->text, 0);
    return corruptions == (what != NULL) &&
           (what == NULL || strstr((const char *)fixture->text.data, what) != NULL);
}

Test(lsm_inspect, reports_overlapping_tables)
{
    static const struct {
        uint32_t level;
        const char *second[2];
        bool overlap;
    } cases[] = {
        {1, {"d", "f"}, false}, {1, {"a", "a"}, false}, {1, {"c", "d"}, true},
        {1, {"a", "b"}, true},  {6, {"b", "c"}, true},  {0, {"b", "c"}, false},
    };
    struct fixture fixture;
    fixture_init(&fixture, "none");
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf payload = {0};
        lsm_manifest_state_put_number_next(&payload, 4);
        manifest_file_add(&payload, cases[i].level, 1, "b", "c");
        manifest_file_add(&payload, cases[i].level, 2, cases[i].second[0], cases[i].second[1]);
        manifest_file_add(&payload, cases[i].level, 3, "x", "y");
        cr_expect(reports_problem(&fixture, &payload,
                                  cases[i].overlap ? " at 0: tables overlap within a level" : NULL),
                  "case %zu", i);
        nk_buf_deinit(&payload);
    }
    fixture_deinit(&fixture);
}

Test(lsm_inspect, reports_invalid_edits)
{
    struct fixture fixture;
    struct nk_buf payload = {0};
    fixture_init(&fixture, "none");
    lsm_manifest_state_put_number_next(&payload, 4);
    manifest_file_add(&payload, 0, 3, "b", "c");
    cr_expect(reports_problem(&fixture, &payload, NULL));
    lsm_manifest_state_put_remove(&payload, 1, 3);
    cr_expect(reports_problem(&fixture, &payload, " at 1024: record is inconsistent"));
    nk_buf_append_u8(&payload, 9);
    cr_expect(reports_problem(&fixture, &payload, " at 1024: record contains a malformed edit"));
    nk_buf_deinit(&payload);
    fixture_deinit(&fixture);
}

/* ---- Concurrent changes ---- */

/* A file system that simulates a compaction finishing just before `trigger` is opened. */
struct changing_fs {
    struct nk_fs_ops ops;
    struct fixture *fixture;

    /* NULL once the simulated compaction has happened. */
    const char *trigger;
};

static struct changing_fs changing_fs;

static enum nk_err open_changing(void *ctx, const char *name, enum nk_fs_open mode,
                                 struct nk_file **out_file)
{
    if (changing_fs.trigger != NULL && strcmp(name, changing_fs.trigger) == 0) {
        changing_fs.trigger = NULL;
        put_golden(changing_fs.fixture, "zstd", "manifest");
        put_golden(changing_fs.fixture, "zstd", "0000000001.sst");
        put_golden(changing_fs.fixture, "zstd", "0000000002.sst");
        return NK_NOT_FOUND;
    }
    return sim_fs_handle(changing_fs.fixture->sim).ops->open(ctx, name, mode, out_file);
}

Test(lsm_inspect, retries_when_database_changes)
{
    struct fixture fixture;
    struct fixture after;
    fixture_init(&fixture, "none");
    fixture_init(&after, "zstd");
    cr_assert_eq(inspect_shard(&after), 0);
    changing_fs = (struct changing_fs){*fixture.fs.ops, &fixture, "0000000002.sst"};
    changing_fs.ops.open = open_changing;
    fixture.fs.ops = &changing_fs.ops;
    cr_expect_eq(inspect_shard(&fixture), 0);
    cr_expect_null(changing_fs.trigger);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&fixture.text), nk_buf_bytes(&after.text)));
    fixture_deinit(&fixture);
    fixture_deinit(&after);
}

/* ---- Unreadable files ---- */

Test(lsm_inspect, missing_files_are_not_found)
{
    struct fixture fixture;
    uint64_t corruptions = 7;
    fixture_init(&fixture, "none");
    cr_expect_eq(lsm_inspect_table(&fixture.inspect, "0000000003.sst", &corruptions), NK_NOT_FOUND);
    cr_expect_eq(lsm_inspect_manifest(&fixture.inspect, "manifest.new", &corruptions),
                 NK_NOT_FOUND);
    cr_assert_eq(nk_fs_remove(&fixture.fs, "0000000001.sst"), NK_OK);
    cr_assert_eq(nk_fs_remove(&fixture.fs, "0000000002.sst"), NK_OK);
    cr_assert_eq(nk_fs_remove(&fixture.fs, "manifest"), NK_OK);
    cr_expect_eq(lsm_inspect_shard(&fixture.inspect, &corruptions), NK_NOT_FOUND);
    cr_expect_eq(corruptions, 7);
    cr_expect_eq(fixture.text.size, 0);
    fixture_deinit(&fixture);
}

Test(lsm_inspect, read_error_is_not_corruption)
{
    struct fixture fixture;
    fixture_init(&fixture, "none");
    enum nk_err err = NK_IO;
    for (uint64_t n = 1; err != NK_OK; n++) {
        uint64_t corruptions = 7;
        sim_fs_fail_at(fixture.sim, n, NK_IO);
        err = lsm_inspect_table(&fixture.inspect, "0000000001.sst", &corruptions);
        cr_expect(err == NK_OK || err == NK_IO);
        cr_expect_eq(corruptions, err == NK_OK ? 0 : 7);
        cr_expect_leq(n, 4);
    }
    fixture_deinit(&fixture);
}
