#include "services/shardhost/transport/peer_link.h"

#include "common/base/backoff.h"
#include "common/base/units.h"

/* The timeout doubles after each failed attempt, because the round-trip time may have grown since
 * it was last measured. */
static uint64_t next_setup_timeout_ms(const struct peer_link *link, uint64_t expected_ms)
{
    if (link->established) {
        return expected_ms;
    }
    if (link->setup_timeout_ms == 0) {
        return NK_LINK_SETUP_TIMEOUT_MS;
    }
    return nk_backoff(link->setup_timeout_ms, NK_LINK_SETUP_TIMEOUT_MS, 1);
}

void peer_link_open(struct peer_link *link, const struct nk_net *net, const char *address,
                    uint64_t store, uint64_t expected_setup_ms, uint64_t now_ms)
{
    net->ops->close(net->ctx, link->number);
    *link = (struct peer_link){
        .opened_ms = now_ms,
        .setup_timeout_ms = next_setup_timeout_ms(link, expected_setup_ms),
    };
    (void)nk_net_connect(net, address, nk_process_name_of("shardhost", "", store), &link->number);
}

void peer_link_close(struct peer_link *link, const struct nk_net *net)
{
    net->ops->close(net->ctx, link->number);
    *link = (struct peer_link){0};
}

bool peer_link_in_setup(const struct peer_link *link, uint64_t now_ms)
{
    return link->number != 0 && !link->established &&
           now_ms - link->opened_ms < link->setup_timeout_ms;
}
