#include <signal.h>

#include <criterion/criterion.h>

#include "common/base/buf.h"

TestSuite(base_buf, .timeout = 10);

Test(base_buf, zeroed_struct_is_empty)
{
    struct nk_buf buf = {0};
    cr_expect_eq(nk_buf_bytes(&buf).size, 0);
    nk_buf_append_string(&buf, "x");
    cr_expect(nk_bytes_equal(nk_buf_bytes(&buf), nk_bytes_of_string("x")));
    nk_buf_deinit(&buf);
}

Test(base_buf, append_preserves_contents)
{
    struct nk_buf buf;
    nk_buf_init(&buf);
    for (int i = 0; i < 100000; i++) {
        nk_buf_append_u8(&buf, (uint8_t)i);
    }
    cr_assert_eq(buf.size, 100000);
    cr_expect_geq(buf.capacity, buf.size);
    for (int i = 0; i < 100000; i++) {
        cr_assert_eq(buf.data[i], (uint8_t)i);
    }
    nk_buf_append(&buf, nk_bytes_of(NULL, 0));
    cr_expect_eq(buf.size, 100000);
    nk_buf_deinit(&buf);
}

Test(base_buf, reserve_prevents_reallocation)
{
    struct nk_buf buf;
    nk_buf_init(&buf);
    nk_buf_reserve(&buf, 1000);
    const uint8_t *data = buf.data;
    uint8_t *tail = nk_buf_extend(&buf, 1000);
    cr_expect_eq(tail, data);
    cr_expect_eq(buf.data, data);
    cr_expect_not_null(nk_buf_extend(&buf, 0));
    cr_expect_eq(buf.size, 1000);
    nk_buf_deinit(&buf);
}

Test(base_buf, is_reusable_after_clear_and_deinit)
{
    struct nk_buf buf;
    nk_buf_init(&buf);
    nk_buf_append_string(&buf, "hello");
    size_t capacity = buf.capacity;
    nk_buf_clear(&buf);
    cr_expect_eq(buf.size, 0);
    cr_expect_eq(buf.capacity, capacity);
    nk_buf_deinit(&buf);
    cr_expect_eq(buf.capacity, 0);
    nk_buf_append_string(&buf, "again");
    cr_expect_eq(buf.size, 5);
    nk_buf_deinit(&buf);
}

Test(base_buf, recycling_frees_only_a_large_buffer_that_is_mostly_unused)
{
    struct nk_buf buf = {0};
    (void)nk_buf_extend(&buf, 1000000);
    nk_buf_recycle(&buf);
    cr_expect_eq(buf.size, 0);
    cr_expect_eq(buf.capacity, 1000000);
    (void)nk_buf_extend(&buf, 1000);
    nk_buf_recycle(&buf);
    cr_expect_eq(buf.capacity, 0);
    nk_buf_reserve(&buf, 1000);
    nk_buf_recycle(&buf);
    cr_expect_eq(buf.capacity, 1000);
    nk_buf_deinit(&buf);
}

Test(base_buf, aborts_on_size_overflow, .signal = SIGABRT)
{
    struct nk_buf buf;
    nk_buf_init(&buf);
    nk_buf_append_u8(&buf, 1);
    nk_buf_reserve(&buf, SIZE_MAX - 1);
}

Test(base_buf, printf_grows_the_buffer)
{
    struct nk_buf buf = {0};
    nk_buf_printf(&buf, "%s", "");
    cr_expect_eq(buf.size, 0);
    nk_buf_printf(&buf, "%s:", "n");
    nk_buf_printf(&buf, "%0200d", 7);
    cr_assert_eq(buf.size, 202);
    cr_expect_arr_eq(buf.data, "n:00", 4);
    cr_expect_eq(buf.data[201], '7');
    nk_buf_deinit(&buf);
}
