/* Tests which calls are aborted when ended watches have too many unsent responses. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/request/watch_orphans.h"

#define BUFFER_BYTES ((size_t)(100 * NK_KIB))

struct call {
    struct watch_orphan_owner owner;
    struct watch_orphan orphans[2];
    struct watch_response bodies[2];
    size_t count;
    bool is_aborted;
};

static struct watch_orphans all;
static struct call calls[20];

static void abort_call(struct watch_orphan_owner *owner)
{
    struct call *call = NK_CONTAINER_OF(owner, struct call, owner);
    cr_expect_not(call->is_aborted);
    call->is_aborted = true;
}

/* The limit has space for four buffers. */
static void set_up(void)
{
    watch_orphans_init(&all, 9 * BUFFER_BYTES / 2);
    for (size_t i = 0; i < NK_COUNT_OF(calls); i++) {
        watch_orphan_owner_init(&calls[i].owner, &all, abort_call);
    }
}

static void tear_down(void)
{
    for (size_t i = 0; i < NK_COUNT_OF(calls); i++) {
        for (size_t j = 0; j < calls[i].count; j++) {
            watch_orphan_remove(&calls[i].orphans[j]);
            watch_response_deinit(&calls[i].bodies[j]);
        }
    }
    watch_orphans_deinit(&all);
}

TestSuite(gateway_watch_orphans, .init = set_up, .fini = tear_down, .timeout = 20);

static void add_clone(struct call *call, const struct watch_response *body)
{
    size_t i = call->count++;
    call->bodies[i] = watch_response_clone(body);
    watch_orphan_add(&call->orphans[i], &call->owner, &call->bodies[i]);
}

static void add_new(struct call *call, size_t size)
{
    static const uint8_t zeros[BUFFER_BYTES];
    struct watch_buffer *buffer = watch_buffer_new(nk_bytes_of(zeros, size));
    add_clone(call, &(struct watch_response){&buffer, 1, size});
    watch_buffer_unref(buffer);
}

/* Returns a mask with one bit for each call. */
static uint32_t aborted_calls(void)
{
    uint32_t mask = 0;
    for (size_t i = 0; i < NK_COUNT_OF(calls); i++) {
        mask |= (uint32_t)calls[i].is_aborted << i;
    }
    return mask;
}

Test(gateway_watch_orphans, a_shared_buffer_counts_once)
{
    add_new(&calls[0], BUFFER_BYTES);
    for (size_t i = 1; i < NK_COUNT_OF(calls); i++) {
        add_clone(&calls[i], &calls[0].bodies[0]);
    }
    cr_expect_eq(aborted_calls(), 0);
}

Test(gateway_watch_orphans, the_large_owner_with_the_oldest_progress_is_aborted)
{
    add_new(&calls[0], 10);
    add_new(&calls[1], BUFFER_BYTES);
    add_new(&calls[1], BUFFER_BYTES);
    add_new(&calls[2], BUFFER_BYTES);
    add_new(&calls[3], BUFFER_BYTES);
    watch_orphan_remove(&calls[1].orphans[0]);
    add_new(&calls[4], BUFFER_BYTES);
    cr_expect_eq(aborted_calls(), 0);
    add_new(&calls[5], BUFFER_BYTES);
    cr_expect_eq(aborted_calls(), 1U << 2);

    /* The responses of an aborted call are about to be freed, so they displace no other call. */
    add_new(&calls[2], BUFFER_BYTES);
    cr_expect_eq(aborted_calls(), 1U << 2);
}
