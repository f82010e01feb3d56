#include "services/gateway/api/cluster_watch.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

struct watch_entry {
    struct nk_list list;
    struct gateway_watch *watch;
};

static void send_view(struct cluster_watches *watches, struct gateway_watch *watch);
static void publish_json(struct cluster_watches *watches, const struct nk_cluster *cluster);

void cluster_watches_init(struct cluster_watches *watches, size_t count_max, const char *node_id)
{
    *watches = (struct cluster_watches){.count_max = count_max, .node_id = node_id};
    nk_list_init(&watches->entries);
    nk_published_init(&watches->view_template);
    nk_published_init(&watches->targets_json);

    /* Publish an empty view until the cluster state is known. */
    struct nk_cluster *empty = NULL;
    nk_cluster_new(&empty);
    publish_json(watches, empty);
    nk_cluster_free(&empty);
}

void cluster_watches_deinit(struct cluster_watches *watches)
{
    NK_ASSERT(watches->count == 0);
    nk_published_deinit(&watches->view_template);
    nk_published_deinit(&watches->targets_json);
    nk_buf_deinit(&watches->view);
    nk_buf_deinit(&watches->scratch);
}

enum nk_err cluster_watches_add(struct cluster_watches *watches, struct gateway_watch *watch)
{
    if (watches->count == watches->count_max) {
        return NK_BUSY;
    }
    struct watch_entry *place = nk_alloc(sizeof *place);
    place->watch = watch;
    nk_list_init(&place->list);
    nk_list_append(&watches->entries, &place->list);
    watch->place = place;
    watches->count++;
    send_view(watches, watch);
    return NK_OK;
}

void cluster_watches_remove(struct cluster_watches *watches, struct gateway_watch *watch)
{
    struct watch_entry *place = watch->place;
    NK_ASSERT(place != NULL);
    NK_ASSERT(watches->count > 0);
    nk_list_remove(&place->list);
    nk_free(place);
    watch->place = NULL;
    watches->count--;
}

struct gateway_watch *cluster_watches_next(const struct cluster_watches *watches,
                                           const struct gateway_watch *watch)
{
    const struct nk_list *next = watch != NULL
                                     ? ((const struct watch_entry *)watch->place)->list.next
                                     : watches->entries.next;
    return next != &watches->entries ? NK_CONTAINER_OF(next, struct watch_entry, list)->watch
                                     : NULL;
}

void cluster_watches_publish(struct cluster_watches *watches, const struct nk_cluster *cluster)
{
    watches->epoch = nk_cluster_epoch(cluster);
    watches->cluster = cluster;
    nk_buf_clear(&watches->view);
    publish_json(watches, cluster);
    for (struct nk_list *node = watches->entries.next; node != &watches->entries;
         node = node->next) {
        send_view(watches, NK_CONTAINER_OF(node, struct watch_entry, list)->watch);
    }
}

/* Sends the current view. A subscriber that received a later epoch from another gateway gets no
 * update until this gateway has passed that epoch. */
static void send_view(struct cluster_watches *watches, struct gateway_watch *watch)
{
    if (watches->epoch <= watch->epoch) {
        return;
    }
    struct nk_cluster_reader reader = {.node_id = watches->node_id,
                                       .address = watch->address != NULL ? watch->address : ""};
    const struct nk_cluster_member *self =
        nk_cluster_member(watches->cluster, watches->node_id, "gateway");
    if (self != NULL) {
        reader.route = nk_cluster_client_route(self, self->rpc_address, reader.address,
                                               &watch->caller.address);
    }
    if (watches->view.size == 0 || strcmp(reader.address, watches->view_address) != 0 ||
        reader.route != watches->view_route) {
        watches->view_route = reader.route;
        nk_buf_clear(&watches->view);
        nk_cluster_view_pack(watches->cluster, &reader, &watches->view);
        (void)snprintf(watches->view_address, sizeof watches->view_address, "%s", reader.address);
    }
    watch->epoch = watches->epoch;
    watch->changed(watch, nk_buf_bytes(&watches->view));
}

static void publish_json(struct cluster_watches *watches, const struct nk_cluster *cluster)
{
    nk_buf_clear(&watches->scratch);
    nk_cluster_view_template(cluster, watches->node_id, "gateway", &watches->scratch);
    nk_published_set(&watches->view_template, nk_buf_bytes(&watches->scratch));
    nk_buf_clear(&watches->scratch);
    nk_cluster_targets_json(cluster, watches->node_id, &watches->scratch);
    nk_published_set(&watches->targets_json, nk_buf_bytes(&watches->scratch));
}
