/* Checks CRC-32C against the test vectors of RFC 3720 and a bitwise reference implementation. */

#include <criterion/criterion.h>
#include <sys/mman.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/crc32c.h"
#include "common/base/prng.h"
#include "common/base/units.h"

TestSuite(base_crc32c, .timeout = 20);

static uint32_t crc_by_definition(struct nk_bytes bytes)
{
    uint32_t crc = UINT32_MAX;
    for (size_t i = 0; i < bytes.size; i++) {
        crc ^= bytes.data[i];
        for (int bit = 0; bit < 8; bit++) {
            crc = (crc & 1) != 0 ? (crc >> 1) ^ UINT32_C(0x82F63B78) : crc >> 1;
        }
    }
    return ~crc;
}

Test(base_crc32c, matches_rfc_3720_vectors)
{
    uint8_t zeroes[32] = {0};
    uint8_t ones[32];
    uint8_t rising[32];
    uint8_t falling[32];
    for (size_t i = 0; i < 32; i++) {
        ones[i] = 0xFF;
        rising[i] = (uint8_t)i;
        falling[i] = (uint8_t)(31 - i);
    }
    static const uint8_t read_command[48] = {
        0x01, 0xc0, 0, 0,    0, 0, 0, 0,    0,    0, 0, 0, 0, 0, 0, 0, 0x14, 0, 0, 0, 0, 0, 4, 0,
        0,    0,    0, 0x14, 0, 0, 0, 0x18, 0x28, 0, 0, 0, 0, 0, 0, 0, 0x02, 0, 0, 0, 0, 0, 0, 0,
    };
    cr_expect_eq(nk_crc32c(nk_bytes_of(zeroes, 32)), 0x8A9136AA);
    cr_expect_eq(nk_crc32c(nk_bytes_of(ones, 32)), 0x62A8AB43);
    cr_expect_eq(nk_crc32c(nk_bytes_of(rising, 32)), 0x46DD794E);
    cr_expect_eq(nk_crc32c(nk_bytes_of(falling, 32)), 0x113FDB5C);
    cr_expect_eq(nk_crc32c(nk_bytes_of(read_command, 48)), 0xD9963A56);
    cr_expect_eq(nk_crc32c(nk_bytes_of_string("123456789")), 0xE3069283);
    cr_expect_eq(nk_crc32c(nk_bytes_of(NULL, 0)), 0);
}

/* The lengths lie around the sizes of the words and blocks that implementations process. */
Test(base_crc32c, matches_reference_at_all_lengths_and_alignments)
{
    static const size_t lengths[] = {0,    1,    7,    8,    9,    63,   1023, 1024,  1025,
                                     3071, 3072, 3073, 6143, 6144, 6151, 9216, 65536, 100003};
    size_t size = 100003 + 8;
    uint8_t *data = nk_alloc(size);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < size; i++) {
        data[i] = (uint8_t)nk_prng_next(&prng);
    }
    for (size_t i = 0; i < NK_COUNT_OF(lengths); i++) {
        for (size_t offset = 0; offset < 8; offset++) {
            struct nk_bytes bytes = nk_bytes_of(data + offset, lengths[i]);
            uint32_t expected = crc_by_definition(bytes);
            cr_expect_eq(nk_crc32c(bytes), expected, "%zu bytes at %zu", lengths[i], offset);
        }
    }
    nk_free(data);
}

/* ASan cannot check ISA-L's assembly code, so the inputs border on inaccessible pages. */
Test(base_crc32c, reads_only_its_input)
{
    size_t page = (size_t)sysconf(_SC_PAGESIZE);
    uint8_t *memory = mmap(nullptr, 3 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    cr_assert_neq(memory, MAP_FAILED);
    uint8_t *data = memory + page;
    cr_assert_eq(mprotect(data, page, PROT_READ | PROT_WRITE), 0);
    for (size_t i = 0; i < page; i++) {
        data[i] = (uint8_t)(i * 31);
    }
    for (size_t size = 0; size <= 1100; size++) {
        struct nk_bytes first = nk_bytes_of(data, size);
        struct nk_bytes last = nk_bytes_of(data + page - size, size);
        cr_assert_eq(nk_crc32c(first), crc_by_definition(first), "%zu bytes", size);
        cr_assert_eq(nk_crc32c(last), crc_by_definition(last), "%zu bytes", size);
    }
    cr_assert_eq(munmap(memory, 3 * page), 0);
}

Test(base_crc32c, extend_equals_crc_of_concatenation)
{
    uint8_t data[8192];
    for (size_t i = 0; i < sizeof data; i++) {
        data[i] = (uint8_t)(i * 31);
    }
    uint32_t whole = nk_crc32c(nk_bytes_of(data, sizeof data));
    for (size_t cut = 0; cut <= sizeof data; cut += 97) {
        uint32_t first = nk_crc32c(nk_bytes_of(data, cut));
        struct nk_bytes rest = nk_bytes_of(data + cut, sizeof data - cut);
        cr_expect_eq(nk_crc32c_extend(first, rest), whole, "split at %zu", cut);
    }
}
