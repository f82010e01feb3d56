/* Single-threaded tests of nk_published. The concurrent tests are in tests/stress. */

#include <criterion/criterion.h>

#include "common/service/published.h"

TestSuite(service_published, .timeout = 10);

Test(service_published, starts_empty)
{
    struct nk_published published;
    nk_published_init(&published);
    struct nk_published_block *block = (struct nk_published_block *)&published;
    cr_expect_eq(nk_published_ref(&published, &block).size, 0);
    cr_expect_null(block);
    nk_published_release(block);
    struct nk_buf out = {0};
    nk_published_copy(&published, &out);
    cr_expect_eq(out.size, 0);
    nk_buf_deinit(&out);
    nk_published_deinit(&published);
}

Test(service_published, referenced_value_survives_replacement)
{
    struct nk_published published;
    nk_published_init(&published);
    nk_published_set(&published, nk_bytes_of_string("first"));
    struct nk_published_block *blocks[3];
    struct nk_bytes first = nk_published_ref(&published, &blocks[0]);
    struct nk_bytes again = nk_published_ref(&published, &blocks[1]);
    nk_published_set(&published, nk_bytes_of_string("second"));
    struct nk_bytes second = nk_published_ref(&published, &blocks[2]);
    nk_published_release(blocks[0]);
    cr_expect(nk_bytes_equal(again, nk_bytes_of_string("first")));
    cr_expect_eq(first.data, again.data);
    nk_published_release(blocks[1]);
    nk_published_deinit(&published);
    cr_expect(nk_bytes_equal(second, nk_bytes_of_string("second")));
    nk_published_release(blocks[2]);
}

Test(service_published, set_copies_its_input)
{
    struct nk_published published;
    nk_published_init(&published);
    char text[] = "before";
    nk_published_set(&published, nk_bytes_of_string(text));
    text[0] = 'x';
    struct nk_buf out = {0};
    nk_buf_append_string(&out, "> ");
    nk_published_copy(&published, &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_bytes_of_string("> before")));
    nk_published_set(&published, nk_bytes_of(NULL, 0));
    nk_buf_clear(&out);
    nk_published_copy(&published, &out);
    cr_expect_eq(out.size, 0);
    nk_buf_deinit(&out);
    nk_published_deinit(&published);
}

Test(service_published, values_are_16_byte_aligned)
{
    struct nk_published published;
    nk_published_init(&published);
    for (size_t size = 1; size < 40; size++) {
        uint8_t bytes[40] = {0};
        nk_published_set(&published, nk_bytes_of(bytes, size));
        struct nk_published_block *block;
        struct nk_bytes value = nk_published_ref(&published, &block);
        cr_expect_eq((uintptr_t)value.data % 16, 0, "size %zu", size);
        nk_published_release(block);
    }
    nk_published_deinit(&published);
}
