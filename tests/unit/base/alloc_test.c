#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/buf.h"

TestSuite(base_alloc, .timeout = 5);

Test(base_alloc, allocates_zero_bytes)
{
    void *block = nk_alloc(0);
    void *zeroes = nk_alloc_zero(0, 0);
    cr_expect_not_null(block);
    cr_expect_not_null(zeroes);
    nk_free(block);
    nk_free(zeroes);
    nk_free(NULL);
}

Test(base_alloc, realloc_preserves_zeroed_memory)
{
    unsigned char *block = nk_alloc_zero(100, 10);
    block[999] = 7;
    block = nk_realloc(block, 100000);
    for (size_t i = 0; i < 999; i++) {
        cr_assert_eq(block[i], 0);
    }
    cr_expect_eq(block[999], 7);
    nk_free(block);
}

/* ASan replaces the heaps of glibc, and reports a huge allocation as an error. */
#ifndef __SANITIZE_ADDRESS__
/* The size of the largest block that glibc keeps in a thread's cache. */
#define CACHED_BYTES 1032

static void *fill_buffer(void *buf)
{
    memset(nk_buf_extend(buf, CACHED_BYTES), 7, CACHED_BYTES);
    return NULL;
}

/* The main thread's heap lies between the end of the program's data and the break. See end(3). */
static bool is_in_main_heap(const void *block)
{
    extern char end;
    return (uintptr_t)&end <= (uintptr_t)block && (uintptr_t)block < (uintptr_t)sbrk(0);
}

Test(base_alloc, small_buffer_grows_in_heap_of_calling_thread)
{
    struct nk_buf buf = {0};
    pthread_t thread;
    cr_assert_eq(pthread_create(&thread, NULL, fill_buffer, &buf), 0);
    cr_assert_eq(pthread_join(thread, NULL), 0);
    if (getenv("MALLOC_ARENA_MAX") == NULL) {
        cr_assert_not(is_in_main_heap(buf.data));
    }
    nk_buf_reserve(&buf, 65536);
    cr_expect(is_in_main_heap(buf.data));
    cr_expect_eq(buf.data[CACHED_BYTES - 1], 7);
    nk_buf_deinit(&buf);
}

Test(base_alloc, alloc_try_returns_null_on_failure)
{
    void *block = nk_alloc_try(100);
    cr_expect_not_null(block);
    nk_free(block);
    volatile size_t too_much = SIZE_MAX / 4;
    cr_expect_null(nk_alloc_try(too_much));
}
#endif

Test(base_alloc, strdup_copies)
{
    char text[] = "text";
    char *copy = nk_strdup(text);
    text[0] = 'n';
    cr_expect_str_eq(copy, "text");
    nk_free(copy);
}

Test(base_alloc, aborts_on_size_overflow, .signal = SIGABRT)
{
    (void)nk_alloc_zero(SIZE_MAX / 2, 4);
}

Test(base_alloc, aborts_on_realloc_to_zero, .signal = SIGABRT)
{
    (void)nk_realloc(nk_alloc(1), 0);
}

Test(base_alloc, grow_preserves_items)
{
    uint32_t *items = NULL;
    size_t capacity = 0;
    for (uint32_t i = 0; i < 100; i++) {
        items = nk_grow(items, i, &capacity, sizeof *items);
        cr_assert_gt(capacity, i);
        items[i] = i;
    }
    for (uint32_t i = 0; i < 100; i++) {
        cr_expect_eq(items[i], i);
    }
    nk_free(items);
}
