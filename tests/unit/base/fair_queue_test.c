#include <criterion/criterion.h>

#include "common/base/fair_queue.h"
#include "common/base/units.h"

struct item {
    struct nk_list link;
    char owner;
    bool is_blocked;
};

static struct fair_queue queue;

static void open_queue(void)
{
    fair_queue_init(&queue, SHARED_QUEUE_SHARDHOST_LOOP);
}

static void close_queue(void)
{
    while (fair_queue_pop(&queue) != NULL) {
    }
    fair_queue_deinit(&queue);
}

TestSuite(base_fair_queue, .init = open_queue, .fini = close_queue, .timeout = 10);

static struct item items[256];
static size_t item_count;

static struct nk_bytes key_of(const char *owner)
{
    return nk_bytes_of(owner, 1);
}

/* Adds one item for each character of `owners`, and returns the last one. */
static struct item *add_items(const char *owners)
{
    for (; *owners != '\0'; owners++) {
        struct item *item = &items[item_count++];
        item->owner = *owners;
        nk_list_init(&item->link);
        nk_list_append(fair_queue_items(&queue, key_of(owners)), &item->link);
    }
    return &items[item_count - 1];
}

/* Serves `count` items, and returns their owners. An item of a capital letter costs 3 units. */
static const char *serve_items(size_t count)
{
    static char order[64];
    for (size_t i = 0; i < count; i++) {
        struct nk_list *link = fair_queue_pop(&queue);
        cr_assert_not_null(link);
        order[i] = NK_CONTAINER_OF(link, struct item, link)->owner;
        fair_queue_charge(&queue, key_of(&order[i]), order[i] < 'a' ? 2 : 0);
    }
    order[count] = '\0';
    return order;
}

Test(base_fair_queue, equal_costs_rotate)
{
    add_items("aaaabbc");
    cr_assert_str_eq(serve_items(7), "abcabaa");
    cr_assert_null(fair_queue_pop(&queue));
    cr_assert_eq(fair_queue_owner_count(&queue), 0);
}

Test(base_fair_queue, owners_get_equal_shares_of_the_cost)
{
    add_items("AAAbbbbbbbbb");
    cr_assert_str_eq(serve_items(12), "AbbbAbbbAbbb");
}

Test(base_fair_queue, a_debt_outlasts_the_items)
{
    add_items("Abbbb");
    cr_assert_str_eq(serve_items(2), "Ab");
    cr_assert_eq(fair_queue_debt(&queue, key_of("A")), 3);
    add_items("A");
    cr_assert_str_eq(serve_items(4), "bbAb");
}

Test(base_fair_queue, an_idle_owner_saves_no_credit)
{
    add_items("baaaaaaaaaa");
    cr_assert_str_eq(serve_items(8), "baaaaaaa");
    add_items("bbb");
    cr_assert_str_eq(serve_items(6), "ababab");
}

Test(base_fair_queue, new_owners_do_not_starve_an_old_one)
{
    add_items("aab");
    cr_assert_str_eq(serve_items(1), "a");
    add_items("c");
    cr_assert_str_eq(serve_items(1), "b");
    add_items("d");
    cr_assert_str_eq(serve_items(1), "a");
}

Test(base_fair_queue, only_a_share_of_the_largest_debt_may_overtake)
{
    fair_queue_charge(&queue, key_of("a"), 99);
    cr_assert_not(fair_queue_may_overtake(&queue, key_of("a"), 1, 0));
    cr_assert(fair_queue_may_overtake(&queue, key_of("b"), 49, 0));
    fair_queue_charge(&queue, key_of("b"), 39);
    cr_assert(fair_queue_may_overtake(&queue, key_of("b"), 9, 0));
    cr_assert_not(fair_queue_may_overtake(&queue, key_of("b"), 10, 0));
    cr_assert(fair_queue_may_overtake(&queue, key_of("b"), 10, 1000));
    cr_assert_not(fair_queue_may_overtake(&queue, key_of("a"), 1, 1000));
}

static bool is_unblocked(struct nk_list *link, void *)
{
    return !NK_CONTAINER_OF(link, struct item, link)->is_blocked;
}

Test(base_fair_queue, a_blocked_owner_neither_delays_others_nor_saves_credit)
{
    add_items("a")->is_blocked = true;
    struct item *ready = add_items("b");
    for (int i = 0; i < 100; i++) {
        cr_assert_eq(fair_queue_find(&queue, is_unblocked, NULL), &ready->link);
        fair_queue_begin_turn(&queue, key_of("b"));
        fair_queue_charge(&queue, key_of("b"), 1);
    }
    ready->is_blocked = true;
    cr_assert_null(fair_queue_find(&queue, is_unblocked, NULL));
    add_items("aabb");
    cr_assert_str_eq(serve_items(6), "ababab");
}
