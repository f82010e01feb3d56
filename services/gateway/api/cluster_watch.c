#include "services/gateway/api/cluster_watch.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/list.h"
#include "common/service/shared_bytes.h"

struct cluster_watches {
    /* One entry for each open watch. */
    struct nk_list entries;
    size_t count;

    /* The epoch of the current view, or 0 before the first view. */
    uint64_t epoch;

    /* The ID of this node. It is borrowed. */
    const char *node_id;

    /* The cluster state at `epoch`, or NULL before the first view. It is borrowed. */
    const struct nk_cluster *cluster;

    /* The most recently serialized view. It is reused for subscribers with the same address and
     * route. */
    struct nk_buf view;
    char view_address[256];
    enum nk_client_route view_route;
    struct nk_shared_bytes view_template;
    struct nk_shared_bytes targets_json;
    struct nk_buf scratch;
};

struct watch_entry {
    struct nk_list list;
    struct gateway_watch *watch;
};

static void send_view(struct cluster_watches *watches, struct gateway_watch *watch);
static void publish_json(struct cluster_watches *watches, const struct nk_cluster *cluster);

void cluster_watches_open(const char *node_id, struct cluster_watches **out_watches)
{
    struct cluster_watches *watches = nk_alloc(sizeof *watches);
    *watches = (struct cluster_watches){.node_id = node_id};
    nk_list_init(&watches->entries);
    nk_shared_bytes_init(&watches->view_template);
    nk_shared_bytes_init(&watches->targets_json);

    /* Publish an empty view until the cluster state is known. */
    struct nk_cluster *empty = NULL;
    nk_cluster_new(&empty);
    publish_json(watches, empty);
    nk_cluster_free(&empty);
    *out_watches = watches;
}

void cluster_watches_close(struct cluster_watches **watches)
{
    NK_ASSERT((*watches)->count == 0);
    nk_shared_bytes_deinit(&(*watches)->view_template);
    nk_shared_bytes_deinit(&(*watches)->targets_json);
    nk_buf_deinit(&(*watches)->view);
    nk_buf_deinit(&(*watches)->scratch);
    nk_free(*watches);
    *watches = NULL;
}

size_t cluster_watches_count(const struct cluster_watches *watches)
{
    return watches->count;
}

void cluster_watches_add(struct cluster_watches *watches, struct gateway_watch *watch)
{
    struct watch_entry *entry = nk_alloc(sizeof *entry);
    entry->watch = watch;
    nk_list_init(&entry->list);
    nk_list_append(&watches->entries, &entry->list);
    watch->entry = entry;
    watches->count++;
    send_view(watches, watch);
}

void cluster_watches_remove(struct cluster_watches *watches, struct gateway_watch *watch)
{
    struct watch_entry *entry = watch->entry;
    if (entry == NULL) {
        return;
    }
    NK_ASSERT(watches->count > 0);
    nk_list_remove(&entry->list);
    nk_free(entry);
    watch->entry = NULL;
    watches->count--;
}

void cluster_watches_publish(struct cluster_watches *watches, const struct nk_cluster *cluster)
{
    watches->epoch = nk_cluster_epoch(cluster);
    watches->cluster = cluster;
    nk_buf_clear(&watches->view);
    publish_json(watches, cluster);
    NK_LIST_FOR_EACH (struct watch_entry, entry, &watches->entries, list) {
        send_view(watches, entry->watch);
    }
}

void cluster_watches_view_json(struct cluster_watches *watches, const struct nk_http_client *client,
                               struct nk_buf *out)
{
    struct nk_shared_bytes_block *block;
    nk_cluster_view_json(nk_shared_bytes_ref(&watches->view_template, &block), client, out);
    nk_shared_bytes_release(block);
}

void cluster_watches_targets_json(struct cluster_watches *watches,
                                  const struct nk_http_client *client, struct nk_buf *out)
{
    nk_shared_bytes_copy(&watches->targets_json, out);
    nk_cluster_json_set_host(out, client->host_header);
}

/* Sends the current view. If the subscriber has already received a later epoch from another
 * gateway, no update is sent until this gateway's epoch exceeds the subscriber's. */
static void send_view(struct cluster_watches *watches, struct gateway_watch *watch)
{
    if (watches->epoch <= watch->epoch) {
        return;
    }
    struct nk_cluster_view_client reader = {
        .node_id = watches->node_id, .address = watch->address != NULL ? watch->address : ""};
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
    nk_shared_bytes_set(&watches->view_template, nk_buf_bytes(&watches->scratch));
    nk_buf_clear(&watches->scratch);
    nk_cluster_targets_json(cluster, watches->node_id, &watches->scratch);
    nk_shared_bytes_set(&watches->targets_json, nk_buf_bytes(&watches->scratch));
}
