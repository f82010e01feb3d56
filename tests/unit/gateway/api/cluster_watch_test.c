/* Tests subscriptions to the cluster view. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/gateway/api/cluster_watch.h"

#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_watch, .timeout = 10);

struct subscriber {
    struct gateway_watch watch;
    size_t received;

    /* The size of the last view received. */
    size_t view_bytes;
};

static void changed(struct gateway_watch *watch, struct nk_bytes view)
{
    struct subscriber *subscriber = NK_CONTAINER_OF(watch, struct subscriber, watch);
    subscriber->received++;
    subscriber->view_bytes = view.size;
}

static struct subscriber subscriber_at(uint64_t epoch)
{
    return (struct subscriber){.watch = {.epoch = epoch, .changed = changed}};
}

Test(gateway_watch, delivers_only_newer_epochs)
{
    static const struct {
        uint64_t known_epoch;

        /* The expected number of views received at epoch 100 and at epoch 101. */
        size_t at_once;
        size_t after;
    } cases[] = {{0, 1, 2}, {99, 1, 2}, {100, 0, 1}, {101, 0, 0}, {UINT64_MAX, 0, 0}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct cluster_watches *watches;
        cluster_watches_open("n1", &watches);
        struct nk_cluster *cluster = nodes_single(2);
        cluster_watches_publish(watches, cluster);
        struct subscriber subscriber = subscriber_at(cases[i].known_epoch);
        cluster_watches_add(watches, &subscriber.watch);
        cr_expect_eq(subscriber.received, cases[i].at_once, "case %zu", i);
        nk_cluster_set_position(cluster, 50, 2, 101);
        cluster_watches_publish(watches, cluster);
        cr_expect_eq(subscriber.received, cases[i].after, "case %zu", i);
        cr_expect_eq(subscriber.view_bytes > 0, cases[i].after > 0, "case %zu", i);

        /* Publishing the same epoch again sends nothing. */
        cluster_watches_publish(watches, cluster);
        cr_expect_eq(subscriber.received, cases[i].after, "case %zu", i);
        cluster_watches_remove(watches, &subscriber.watch);
        nk_cluster_free(&cluster);
        cluster_watches_close(&watches);
    }
}

Test(gateway_watch, sends_nothing_before_the_first_view)
{
    struct cluster_watches *watches;
    cluster_watches_open("n1", &watches);
    struct subscriber subscriber = subscriber_at(0);
    cluster_watches_add(watches, &subscriber.watch);
    cr_expect_eq(subscriber.received, 0);
    struct nk_buf text = {0};
    cluster_watches_view_json(watches, &(struct nk_http_client){0}, &text);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text),
                             nk_bytes_of_string("{\"epoch\":0,\"nodes\":[],\"shards\":[]}\n")));
    nk_buf_clear(&text);
    cluster_watches_targets_json(watches, &(struct nk_http_client){0}, &text);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&text), nk_bytes_of_string("[]\n")));
    nk_buf_deinit(&text);
    cluster_watches_remove(watches, &subscriber.watch);
    cluster_watches_close(&watches);
}

Test(gateway_watch, removed_watch_receives_no_updates)
{
    struct cluster_watches *watches;
    cluster_watches_open("n1", &watches);
    struct subscriber subscribers[] = {subscriber_at(0), subscriber_at(0)};
    cluster_watches_add(watches, &subscribers[0].watch);
    cluster_watches_add(watches, &subscribers[1].watch);
    cluster_watches_remove(watches, &subscribers[0].watch);
    cr_expect_eq(cluster_watches_count(watches), 1);
    struct nk_cluster *cluster = nodes_single(2);
    cluster_watches_publish(watches, cluster);
    cr_expect_eq(subscribers[0].received, 0);
    cr_expect_eq(subscribers[1].received, 1);
    cluster_watches_remove(watches, &subscribers[1].watch);
    nk_cluster_free(&cluster);
    cluster_watches_close(&watches);
}

/* One gateway can serve clients that dialed different addresses. */
Test(gateway_watch, view_uses_the_address_each_client_dialed)
{
    struct cluster_watches *watches;
    cluster_watches_open("n1", &watches);
    struct nk_cluster *cluster = nodes_single(2);
    cluster_watches_publish(watches, cluster);
    static const char *const addresses[] = {"a:1", "longer.example:17447", "a:1"};
    struct subscriber subscribers[NK_COUNT_OF(addresses)];
    for (size_t i = 0; i < NK_COUNT_OF(addresses); i++) {
        subscribers[i] = subscriber_at(0);
        subscribers[i].watch.address = addresses[i];
        cluster_watches_add(watches, &subscribers[i].watch);
        cr_expect_eq(subscribers[i].received, 1);
    }
    cr_expect_eq(subscribers[1].view_bytes - subscribers[0].view_bytes,
                 strlen(addresses[1]) - strlen(addresses[0]));
    cr_expect_eq(subscribers[2].view_bytes, subscribers[0].view_bytes);
    for (size_t i = 0; i < NK_COUNT_OF(addresses); i++) {
        cluster_watches_remove(watches, &subscribers[i].watch);
    }
    nk_cluster_free(&cluster);
    cluster_watches_close(&watches);
}
