#pragma once

/* One ZeroMQ socket with its options.
 *
 * A request link also has a monitor: ZeroMQ says EAGAIN both for a full queue and for a link that
 * is not connected, and the callers of send() treat the two differently. */

#include <sys/types.h>

#include "common/base/err.h"
#include "common/base/list.h"
#include "common/base/text.h"
#include "common/env/net.h"
#include "common/secret/secret.h"

/* One pair for each line of the secret.  With any, TCP is CURVE; ipc rests on file permissions. */
struct channel_keys {
    size_t count;
    struct nk_key_pair pairs[NK_SECRET_LINES_MAX];
};

enum channel_kind {
    CHANNEL_ROUTER,         /* bound: takes requests of other processes */
    CHANNEL_PUBLISHER,      /* bound: publishes to subscribers */
    CHANNEL_REQUEST_LINK,   /* connected: sends requests to one process */
    CHANNEL_SUBSCRIBE_LINK, /* connected: receives what one process publishes */
};

struct channel {
    enum channel_kind kind;
    void *socket;
    int fd;            /* readable, an edge: the socket has news */
    void *monitor;     /* request links, and a router that asks for it; else NULL */
    int monitor_fd;    /* of the monitor, likewise */
    dev_t file_device; /* bound to ipc://path: the socket file, while the path leads to it */
    ino_t file_number;
    bool connected; /* request links: as last read from the monitor */
    const struct channel_keys *keys;
    char *address;      /* request links; else NULL */
    size_t key;         /* that is tried */
    size_t failures;    /* of handshakes */
    bool failed;        /* channel_retry is due */
    nk_peer peer;       /* links: their number; else 0 */
    struct nk_list hot; /* the net's: linked while frames may be waiting */
    bool closed;        /* the net's: linked in its list of channels to be released */
    struct nk_list grave;
};

/* Binds or starts to connect, by kind.  NK_INVALID: not an address that can be; NK_CONFLICT: taken
 * (bound ones); NK_BUSY: no more sockets or descriptors.  `reason` has one line after a failure. */
NK_MUST_CHECK enum nk_err channel_open(void *context, enum channel_kind kind, const char *address,
                                       const struct channel_keys *keys,
                                       struct channel **out_channel, struct nk_text *reason);
void channel_close(struct channel **channel);

/* Binds again if the path of a bound ipc channel was deleted or leads to another file.  `address`
 * is as channel_address wrote it; tcp needs nothing.  Connections that exist stay.  *out_again: it
 * was needed and done.  Errors as of channel_open. */
NK_MUST_CHECK enum nk_err channel_keep_bound(struct channel *channel, const char *address,
                                             bool *out_again, struct nk_text *reason);

/* Binds a bound channel to a further address: "tcp://host:port"; port 0: any free one.  Errors as
 * of channel_open. */
NK_MUST_CHECK enum nk_err channel_bind_too(struct channel *channel, const char *address,
                                           uint16_t *out_port, struct nk_text *reason);

/* Reports these ZMQ_EVENTs from now on.  False: no more sockets or descriptors. */
bool channel_open_monitor(void *context, struct channel *channel, int events);

/* The next event and its value.  False: there is none now. */
bool channel_event(struct channel *channel, uint16_t *out_event, uint32_t *out_value);

/* For a request link: reads the events into `connected`, and tries the next key if a handshake has
 * failed.  After each round of keys it sets `failed` instead, so that the owner pauses. */
void channel_read_monitor(struct channel *channel);

/* Connects anew, with the next key.  After some failures ZeroMQ itself never would. */
void channel_retry(struct channel *channel);

/* The address of a bound channel as others reach it, its host replaced by `host` unless that is
 * NULL.  `out_address` has NK_ADDRESS_BYTES_MAX + 1 bytes; NK_TOO_LARGE if that is not enough. */
NK_MUST_CHECK enum nk_err channel_address(const struct channel *channel, const char *host,
                                          char *out_address);
