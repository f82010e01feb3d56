/* Single-threaded tests of nk_shared_bytes. The concurrent tests are in tests/stress. */

#include <criterion/criterion.h>

#include "common/service/shared_bytes.h"

TestSuite(service_shared_bytes, .timeout = 10);

Test(service_shared_bytes, starts_empty)
{
    struct nk_shared_bytes published;
    nk_shared_bytes_init(&published);
    struct nk_shared_bytes_block *block = (struct nk_shared_bytes_block *)&published;
    cr_expect_eq(nk_shared_bytes_ref(&published, &block).size, 0);
    cr_expect_null(block);
    nk_shared_bytes_release(block);
    struct nk_buf out = {0};
    nk_shared_bytes_copy(&published, &out);
    cr_expect_eq(out.size, 0);
    nk_buf_deinit(&out);
    nk_shared_bytes_deinit(&published);
}

Test(service_shared_bytes, referenced_value_survives_replacement)
{
    struct nk_shared_bytes published;
    nk_shared_bytes_init(&published);
    nk_shared_bytes_set(&published, nk_bytes_of_string("first"));
    struct nk_shared_bytes_block *blocks[3];
    struct nk_bytes first = nk_shared_bytes_ref(&published, &blocks[0]);
    struct nk_bytes again = nk_shared_bytes_ref(&published, &blocks[1]);
    nk_shared_bytes_set(&published, nk_bytes_of_string("second"));
    struct nk_bytes second = nk_shared_bytes_ref(&published, &blocks[2]);
    nk_shared_bytes_release(blocks[0]);
    cr_expect(nk_bytes_equal(again, nk_bytes_of_string("first")));
    cr_expect_eq(first.data, again.data);
    nk_shared_bytes_release(blocks[1]);
    nk_shared_bytes_deinit(&published);
    cr_expect(nk_bytes_equal(second, nk_bytes_of_string("second")));
    nk_shared_bytes_release(blocks[2]);
}

Test(service_shared_bytes, set_copies_its_input)
{
    struct nk_shared_bytes published;
    nk_shared_bytes_init(&published);
    char text[] = "before";
    nk_shared_bytes_set(&published, nk_bytes_of_string(text));
    text[0] = 'x';
    struct nk_buf out = {0};
    nk_buf_append_string(&out, "> ");
    nk_shared_bytes_copy(&published, &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_bytes_of_string("> before")));
    nk_shared_bytes_set(&published, nk_bytes_of(NULL, 0));
    nk_buf_clear(&out);
    nk_shared_bytes_copy(&published, &out);
    cr_expect_eq(out.size, 0);
    nk_buf_deinit(&out);
    nk_shared_bytes_deinit(&published);
}

Test(service_shared_bytes, values_are_16_byte_aligned)
{
    struct nk_shared_bytes published;
    nk_shared_bytes_init(&published);
    for (size_t size = 1; size < 40; size++) {
        uint8_t bytes[40] = {0};
        nk_shared_bytes_set(&published, nk_bytes_of(bytes, size));
        struct nk_shared_bytes_block *block;
        struct nk_bytes value = nk_shared_bytes_ref(&published, &block);
        cr_expect_eq((uintptr_t)value.data % 16, 0, "size %zu", size);
        nk_shared_bytes_release(block);
    }
    nk_shared_bytes_deinit(&published);
}
