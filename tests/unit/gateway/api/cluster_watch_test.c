/* Subscribers of the cluster view. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/api/cluster_watch.h"

#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_watch, .timeout = 10);

struct hearing {
    struct gateway_watch watch;
    size_t heard;
    size_t view_bytes; /* of the last view */
};

static void changed(struct gateway_watch *watch, struct nk_bytes view)
{
    struct hearing *hearing = NK_CONTAINER_OF(watch, struct hearing, watch);
    hearing->heard++;
    hearing->view_bytes = view.size;
}

static struct hearing hearing_since(uint64_t epoch)
{
    return (struct hearing){.watch = {.epoch = epoch, .changed = changed}};
}

Test(gateway_watch, a_watch_hears_every_view_above_what_it_knows)
{
    static const struct {
        uint64_t knows;
        size_t at_once; /* the current epoch is 100 */
        size_t after;   /* and then 101 */
    } cases[] = {{0, 1, 2}, {99, 1, 2}, {100, 0, 1}, {101, 0, 0}, {UINT64_MAX, 0, 0}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct cluster_watches watches;
        cluster_watches_init(&watches, 4, "n1");
        struct nk_cluster *cluster = nodes_single(2);
        cluster_watches_publish(&watches, cluster);
        struct hearing hearing = hearing_since(cases[i].knows);
        cr_assert_eq(cluster_watches_add(&watches, &hearing.watch), NK_OK);
        cr_expect_eq(hearing.heard, cases[i].at_once, "case %zu", i);
        nk_cluster_stamp(cluster, 50, 2, 101);
        cluster_watches_publish(&watches, cluster);
        cr_expect_eq(hearing.heard, cases[i].after, "case %zu", i);
        cr_expect_eq(hearing.view_bytes > 0, cases[i].after > 0, "case %zu", i);
        cluster_watches_publish(&watches, cluster); /* nothing new */
        cr_expect_eq(hearing.heard, cases[i].after, "case %zu", i);
        cluster_watches_remove(&watches, &hearing.watch);
        nk_cluster_free(&cluster);
        cluster_watches_deinit(&watches);
    }
}

Test(gateway_watch, before_anything_is_known_nobody_hears_anything)
{
    struct cluster_watches watches;
    cluster_watches_init(&watches, 4, "n1");
    struct hearing hearing = hearing_since(0);
    cr_assert_eq(cluster_watches_add(&watches, &hearing.watch), NK_OK);
    cr_expect_eq(hearing.heard, 0);
    struct nk_buf text = {0};
    struct nk_published_block *block;
    nk_cluster_view_json(nk_published_ref(&watches.view_template, &block),
                         &(struct nk_http_client){0}, &text);
    nk_published_release(block);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text),
                             nk_bytes_of_string("{\"epoch\":0,\"nodes\":[],\"shards\":[]}\n")));
    nk_buf_clear(&text);
    nk_published_copy(&watches.targets_json, &text);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text), nk_bytes_of_string("[]\n")));
    nk_buf_deinit(&text);
    cluster_watches_remove(&watches, &hearing.watch);
    cluster_watches_deinit(&watches);
}

Test(gateway_watch, there_are_only_so_many)
{
    struct cluster_watches watches;
    cluster_watches_init(&watches, 2, "n1");
    struct hearing hearings[] = {hearing_since(0), hearing_since(0), hearing_since(0)};
    cr_expect_eq(cluster_watches_add(&watches, &hearings[0].watch), NK_OK);
    cr_expect_eq(cluster_watches_add(&watches, &hearings[1].watch), NK_OK);
    cr_expect_eq(cluster_watches_add(&watches, &hearings[2].watch), NK_BUSY);
    cluster_watches_remove(&watches, &hearings[0].watch);
    cr_expect_eq(cluster_watches_next(&watches, NULL), &hearings[1].watch);
    cr_expect_eq(cluster_watches_add(&watches, &hearings[2].watch), NK_OK);
    cluster_watches_remove(&watches, &hearings[1].watch);
    cluster_watches_remove(&watches, &hearings[2].watch);
    cr_expect_null(cluster_watches_next(&watches, NULL));
    cluster_watches_deinit(&watches);
}

Test(gateway_watch, one_that_left_hears_nothing_more)
{
    struct cluster_watches watches;
    cluster_watches_init(&watches, 2, "n1");
    struct hearing hearings[] = {hearing_since(0), hearing_since(0)};
    cr_assert_eq(cluster_watches_add(&watches, &hearings[0].watch), NK_OK);
    cr_assert_eq(cluster_watches_add(&watches, &hearings[1].watch), NK_OK);
    cluster_watches_remove(&watches, &hearings[0].watch);
    struct nk_cluster *cluster = nodes_single(2);
    cluster_watches_publish(&watches, cluster);
    cr_expect_eq(hearings[0].heard, 0);
    cr_expect_eq(hearings[1].heard, 1);
    cluster_watches_remove(&watches, &hearings[1].watch);
    nk_cluster_free(&cluster);
    cluster_watches_deinit(&watches);
}

/* One gateway serves clients that have come by different addresses. */
Test(gateway_watch, each_subscriber_is_told_the_address_by_which_it_has_come)
{
    struct cluster_watches watches;
    cluster_watches_init(&watches, 4, "n1");
    struct nk_cluster *cluster = nodes_single(2);
    cluster_watches_publish(&watches, cluster);
    static const char *const addresses[] = {"a:1", "longer.example:17447", "a:1"};
    struct hearing hearings[NK_COUNT_OF(addresses)];
    for (size_t i = 0; i < NK_COUNT_OF(addresses); i++) {
        hearings[i] = hearing_since(0);
        hearings[i].watch.address = addresses[i];
        cr_assert_eq(cluster_watches_add(&watches, &hearings[i].watch), NK_OK);
        cr_expect_eq(hearings[i].heard, 1);
    }
    cr_expect_eq(hearings[1].view_bytes - hearings[0].view_bytes,
                 strlen(addresses[1]) - strlen(addresses[0]));
    cr_expect_eq(hearings[2].view_bytes, hearings[0].view_bytes);
    for (size_t i = 0; i < NK_COUNT_OF(addresses); i++) {
        cluster_watches_remove(&watches, &hearings[i].watch);
    }
    nk_cluster_free(&cluster);
    cluster_watches_deinit(&watches);
}
