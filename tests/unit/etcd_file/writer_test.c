/* Reads the output of the writers with the reader of norikvctl. etcd_snapshot_test.py passes it to
 * etcd itself. */

#include <criterion/criterion.h>
#include <sys/mman.h>
#include <unistd.h>

#include "common/base/codec.h"
#include "common/base/prng.h"
#include "common/etcd_file/etcd_file.h"
#include "services/ctl/etcd/bolt.h"

constexpr size_t PAGE_BYTES = 4096;

static uint8_t zeros[2 * NK_MIB];

TestSuite(etcd_file, .timeout = 120);

static bool count_entry(void *ctx, struct nk_bytes key, struct nk_bytes)
{
    uint64_t *count = ctx;
    return __builtin_bswap64(nk_get_u64(key.data)) == (*count)++;
}

/* All values are zeros, so every page that starts with its own number is the start of a node. */
static void expect_two_children_in_each_branch(struct nk_bytes file)
{
    for (size_t number = 2; number < file.size / PAGE_BYTES; number++) {
        const uint8_t *page = file.data + number * PAGE_BYTES;
        if (nk_get_u64(page) == number && nk_get_u16(page + 8) == BOLT_PAGE_BRANCH) {
            cr_assert_geq(nk_get_u16(page + 10), 2);
        }
    }
}

/* Writes one bucket with values of the given sizes, and reads it again. */
static void expect_round_trip(const size_t *sizes, size_t count)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < count; i++) {
        bytes += bolt_entry_bytes(8, sizes[i]);
    }
    struct nk_buf out = {};
    struct bolt_writer writer;
    bolt_writer_init(&writer, 1, bytes, &out);
    for (size_t i = 0; i < count; i++) {
        uint64_t key = __builtin_bswap64(i);
        bolt_writer_add(&writer, nk_bytes_of(&key, 8), nk_bytes_of(zeros, sizes[i]), &out);
    }
    size_t size_before_end = out.size;
    uint64_t root_page = bolt_writer_end_bucket(&writer, &out);
    bolt_writer_finish(&writer, (const char *[]){"key"}, &root_page, 1, &out);
    cr_assert_eq(out.size, writer.file_bytes);
    cr_assert_leq(out.size, bytes + bytes / 30 + 12 * PAGE_BYTES);
    cr_assert_leq(out.size - size_before_end, BOLT_WRITER_LEAF_BYTES + 12 * PAGE_BYTES);
    expect_two_children_in_each_branch(nk_buf_bytes(&out));

    int fd = memfd_create("bolt", 0);
    cr_assert_eq(write(fd, out.data, out.size), (ssize_t)out.size);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct bolt_file file;
    uint64_t read_count = 0;
    cr_assert(bolt_file_init(&file, fd, out.size, &reason) &&
                  bolt_file_visit(&file, "key", count_entry, &read_count, &reason),
              "%s", memory);
    cr_assert_eq(read_count, count);
    (void)close(fd);
    bolt_writer_deinit(&writer);
    nk_buf_deinit(&out);
}

/* Each value fills a leaf, and wastes as much of its last page as possible. The counts are those at
 * which a branch is added. */
Test(etcd_file, the_size_of_a_file_suffices_for_the_worst_leaves)
{
    static size_t sizes[205];
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        sizes[i] = BOLT_WRITER_LEAF_BYTES - bolt_entry_bytes(8, 0);
    }
    const size_t counts[] = {0, 1, 2, 101, 102, 103, 104, 203, 204, 205};
    for (size_t i = 0; i < NK_COUNT_OF(counts); i++) {
        expect_round_trip(sizes, counts[i]);
    }
}

Test(etcd_file, random_values_can_be_read)
{
    static size_t sizes[10000];
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t limit = 1; limit <= sizeof zeros; limit *= 2) {
        size_t count = nk_prng_below(&prng, nk_min_size(NK_COUNT_OF(sizes), 32 * NK_MIB / limit));
        for (size_t i = 0; i < count; i++) {
            sizes[i] = nk_prng_below(&prng, limit);
        }
        expect_round_trip(sizes, count);
    }
}

enum defect {
    DEFECT_NONE,
    DEFECT_MISSING_KEY,
    DEFECT_EXTRA_KEY,
    DEFECT_LARGER_KEY,
    DEFECT_KEY_ORDER,
    DEFECT_FUTURE_KEY,
    DEFECT_MISSING_LEASE,
    DEFECT_LEASE_ORDER,
    DEFECT_OTHER_REVISION,
    DEFECT_HUGE_SIZE,
    DEFECT_END,
};

static enum nk_err write_two_pages(enum defect defect)
{
    Norikv__V1__ImportedKey keys[2];
    Norikv__V1__ImportedLease leases[2];
    Norikv__V1__ExportKeyspaceResponse first = NORIKV__V1__EXPORT_KEYSPACE_RESPONSE__INIT;
    for (size_t i = 0; i < 2; i++) {
        norikv__v1__imported_key__init(&keys[i]);
        keys[i].key = (ProtobufCBinaryData){1 + i, zeros};
        keys[i].mod_revision = 5;
        first.measured_bytes += protobuf_c_message_get_packed_size(&keys[i].base);
        norikv__v1__imported_lease__init(&leases[i]);
        leases[i].id = (i == 0) == (defect == DEFECT_LEASE_ORDER) ? -1 : 1;
    }
    first.revision = 5;
    first.key_count = 2 - (defect == DEFECT_EXTRA_KEY);
    first.lease_count = 2;
    Norikv__V1__ExportKeyspaceResponse last = first;
    first.cursor = &(Norikv__V1__ExportCursor)NORIKV__V1__EXPORT_CURSOR__INIT;
    last.measured_bytes = defect == DEFECT_HUGE_SIZE ? UINT64_MAX : 0;
    last.revision += defect == DEFECT_OTHER_REVISION;
    last.keys = (Norikv__V1__ImportedKey *[]){&keys[0], &keys[1]};
    last.n_keys = 2 - (defect == DEFECT_MISSING_KEY);
    last.leases = (Norikv__V1__ImportedLease *[]){&leases[0], &leases[1]};
    last.n_leases = 2 - (defect == DEFECT_MISSING_LEASE);
    keys[1].key.len += defect == DEFECT_LARGER_KEY;
    keys[1].mod_revision += (defect == DEFECT_FUTURE_KEY) - (defect == DEFECT_KEY_ORDER);

    struct etcd_snapshot_writer *writer = etcd_snapshot_writer_new();
    struct nk_buf out = {};
    cr_assert_eq(etcd_snapshot_writer_add(writer, &first, &out), NK_OK);
    cr_assert_eq(out.size, 0);
    enum nk_err err = etcd_snapshot_writer_add(writer, &last, &out);
    cr_assert_eq(out.size % PAGE_BYTES, err == NK_OK ? 32 : 0);
    nk_buf_deinit(&out);
    etcd_snapshot_writer_free(&writer);
    return err;
}

Test(etcd_file, an_inconsistent_export_gets_no_hash)
{
    for (enum defect defect = DEFECT_NONE; defect < DEFECT_END; defect++) {
        cr_expect_eq(write_two_pages(defect), defect == DEFECT_NONE ? NK_OK : NK_CORRUPT, "%d",
                     defect);
    }
}
