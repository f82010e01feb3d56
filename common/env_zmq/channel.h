#pragma once

/* Wraps a ZeroMQ socket and its options.
 *
 * A request link also has a socket monitor, because ZeroMQ returns EAGAIN both for a full queue and
 * for a disconnected link, and senders must distinguish the two. */

#include <czmq.h>
#include <sys/types.h>

#include "common/base/err.h"
#include "common/base/list.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "common/env/net.h"
#include "common/secret/secret.h"

/* The directory through which relative ipc:// paths are resolved. */
#define CHANNEL_FD_DIRECTORY         "/proc/self/fd"

/* The largest message part that a socket accepts on a port that uses CURVE. ZeroMQ applies the same
 * limit before and after the handshake, so this is also the amount of data that an unauthenticated
 * peer can make the process buffer. Larger frames are sent in several parts. */
#define CHANNEL_CURVE_PART_BYTES_MAX ((size_t)(256 * NK_KIB))

/* One key pair per line of the cluster secret. If there are any keys, TCP connections use CURVE.
 * Unix sockets rely on file permissions instead. */
struct channel_keys {
    size_t count;
    struct nk_key_pair pairs[NK_SECRET_LINES_MAX];
};

enum channel_kind {
    /* A bound socket that receives requests from other processes. */
    CHANNEL_ROUTER,
    /* A bound socket that publishes to subscribers. */
    CHANNEL_PUBLISHER,
    /* A connecting socket that sends requests to one process. */
    CHANNEL_REQUEST_LINK,
    /* A connecting socket that subscribes to one process. */
    CHANNEL_SUBSCRIBE_LINK,
};

struct channel {
    enum channel_kind kind;

    /* A libzmq handle instead of a zsock_t, because zsock_new aborts when the process is out of
     * descriptors. The zsock, zmsg and zframe functions accept both. */
    void *socket;

    /* The socket's edge-triggered notification descriptor (ZMQ_FD). */
    int fd;

    /* The monitor of a request link or a router with an authenticator, or NULL. */
    void *monitor;
    int monitor_fd;

    /* The device and inode of the socket file, if the channel is bound to an ipc:// address. */
    dev_t file_device;
    ino_t file_inode;

    /* Whether a request link was connected when its monitor was last read. */
    bool connected;
    const struct channel_keys *keys;

    /* The address with which the channel was opened. */
    char *address;

    /* The form of `address` that is passed to ZeroMQ. It is valid only in this process. */
    char *endpoint;

    /* The largest part in which a request link may send a frame. */
    size_t part_bytes_max;

    /* The index of the key pair in use. */
    size_t key;

    /* The number of failed handshakes. */
    size_t failures;

    /* Set after a failed handshake, to indicate that the owner must call channel_retry. */
    bool failed;

    /* The peer number of a link, or 0. */
    nk_peer peer;

    /* The remaining fields are private to net_zmq.c. `hot` links the channel into the list of
     * channels that may have pending frames. */
    struct nk_list hot;

    /* Set while the channel is queued for deferred release. */
    bool closed;
    struct nk_list closed_link;
};

/* Binds or starts connecting, depending on `kind`. Unless `directory_fd` is 0, a relative ipc://
 * path is resolved in that directory, which must remain open until the context is terminated.
 *
 * Returns NK_INVALID for an unusable address, NK_CONFLICT if the address is in use, NK_BUSY if
 * sockets or descriptors are exhausted, or NK_IO. On failure, appends the cause to `reason`. */
enum nk_err channel_open(void *context, enum channel_kind kind, const char *address,
                         int directory_fd, const struct channel_keys *keys,
                         struct channel **out_channel, struct nk_text *reason);
void channel_close(struct channel **channel);

/* Rebinds an ipc channel if its socket file was deleted or replaced, and sets *out_rebound if it
 * did. Existing connections are unaffected. Returns the same errors as channel_open. */
enum nk_err channel_rebind_if_deleted(struct channel *channel, bool *out_rebound,
                                      struct nk_text *reason);

/* Binds the channel to an additional "tcp://host:port" address. Port 0 selects a free port. Returns
 * the same errors as channel_open. */
enum nk_err channel_add_binding(struct channel *channel, const char *address, uint16_t *out_port,
                                struct nk_text *reason);

/* Starts monitoring the given ZMQ_EVENT_* mask. Returns false if sockets or descriptors are
 * exhausted. */
bool channel_open_monitor(void *context, struct channel *channel, int events);

/* Receives a message from a monitor or ZAP socket, which must have a receive timeout of 0. Returns
 * NULL if no message is pending. The caller must destroy the message. */
zmsg_t *channel_receive_control(void *socket);

/* Reads the next monitor event without blocking. Returns false if there is none. */
bool channel_event(struct channel *channel, uint16_t *out_event, uint32_t *out_value);

/* Reads a request link's monitor events and updates `connected`. After a failed handshake,
 * reconnects with the next key. If all keys have been tried, sets `failed` instead, so that the
 * owner can back off before retrying. */
void channel_read_monitor(struct channel *channel);

/* Reconnects with the next key. This is necessary because ZeroMQ does not reconnect after some
 * handshake failures. */
void channel_retry(struct channel *channel);

/* Writes the address of a bound channel, substituting `host` if it is not NULL. `out_address` must
 * hold NK_ADDRESS_BYTES_MAX + 1 bytes. Returns NK_TOO_LARGE if the address does not fit. */
enum nk_err channel_address(const struct channel *channel, const char *host, char *out_address);
