#include <criterion/criterion.h>

#include "common/base/list.h"
#include "common/base/units.h"

TestSuite(base_list, .timeout = 5);

struct item {
    int number;
    struct nk_list link;
};

static void expect_numbers(const struct nk_list *head, const int *numbers, size_t count)
{
    const struct nk_list *node = head->next;
    for (size_t i = 0; i < count; i++) {
        cr_assert_neq(node, head, "too short at %zu", i);
        cr_expect_eq(node->next->prev, node);
        cr_expect_eq(NK_CONTAINER_OF(node, struct item, link)->number, numbers[i], "at %zu", i);
        node = node->next;
    }
    cr_expect_eq(node, head, "too long");
}

Test(base_list, inserts_and_removes_nodes)
{
    struct nk_list head;
    nk_list_init(&head);
    cr_expect(nk_list_empty(&head));
    struct item items[4];
    for (int i = 0; i < 4; i++) {
        items[i].number = i;
        nk_list_init(&items[i].link);
        cr_expect_not(nk_list_linked(&items[i].link));
    }
    nk_list_append(&head, &items[1].link);
    nk_list_append(&head, &items[3].link);
    nk_list_prepend(&head, &items[0].link);
    nk_list_insert_before(&items[3].link, &items[2].link);
    expect_numbers(&head, (int[]){0, 1, 2, 3}, 4);
    cr_expect(nk_list_linked(&items[2].link));
    nk_list_remove(&items[1].link);
    nk_list_remove(&items[3].link);
    expect_numbers(&head, (int[]){0, 2}, 2);
    cr_expect_not(nk_list_linked(&items[1].link));

    /* Removing an unlinked node does nothing. */
    nk_list_remove(&items[1].link);
    expect_numbers(&head, (int[]){0, 2}, 2);
    nk_list_remove(&items[0].link);
    nk_list_remove(&items[2].link);
    cr_expect(nk_list_empty(&head));
}

static void fill_list(struct nk_list *head, struct item *items, int count)
{
    nk_list_init(head);
    for (int i = 0; i < count; i++) {
        items[i].number = i;
        nk_list_append(head, &items[i].link);
    }
}

Test(base_list, for_each_visits_items_in_order)
{
    struct nk_list head;
    struct item items[3];
    for (int count = 0; count <= 3; count++) {
        fill_list(&head, items, count);
        cr_expect_eq(NK_LIST_FIRST(struct item, &head, link), count > 0 ? items : NULL);
        int visited = 0;
        NK_LIST_FOR_EACH (const struct item, item, &head, link) {
            cr_expect_eq(item->number, visited++);
        }
        cr_expect_eq(visited, count);
    }
}

Test(base_list, for_each_safe_allows_removing_the_current_item)
{
    struct nk_list head;
    struct item items[5];
    fill_list(&head, items, 5);
    NK_LIST_FOR_EACH_SAFE (struct item, item, &head, link) {
        if (item->number % 2 == 0) {
            nk_list_remove(&item->link);
        }
    }
    expect_numbers(&head, (int[]){1, 3}, 2);
}
