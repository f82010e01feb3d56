#pragma once

/* Tracks gRPC connections by descriptor and enforces per-host limits. Each host other than
 * localhost is limited to:
 *
 *   - half of the port's connections;
 *   - 1,024 connections that have not started a call, including incomplete handshakes;
 *   - 320 MiB of estimated stream memory (see frames.h). Above this limit, the host's most
 *     expensive connection is closed.
 *
 * The table is global, because the hooks have no context argument. All functions are
 * thread-safe. */

#include "services/gateway/grpc/grpc.h"

/* Initializes the table. `options` is borrowed until connections_deinit. */
void connections_init(const struct gateway_grpc_options *options);
void connections_deinit(void);

/* Prevents gRPC from seeing any stream that is opened after this call. Used during shutdown. */
void connections_hide_new_streams(void);

/* Returns the number of streams that have been passed to gRPC. */
uint64_t connections_stream_count(void);

/* Registers a connection. `count_max` is the capacity of the port. Returns false if the host is
 * over its limit or the client has disconnected, in which case the caller must close `fd`. */
bool connections_add(int fd, size_t count_max);

/* Initializes hooks.c. This is the only reference to that file, so the linker would omit the hooks
 * without it. */
void hooks_init(void);

/* Identifies a connection even after its descriptor has been reused. A zeroed ID is invalid. */
struct connection_id {
    int fd;
    uint64_t number;
};

/* Returns the ID of the most recent connection from `peer`, or a zeroed ID if there is none. */
struct connection_id connections_find_peer(const struct nk_endpoint *peer);

/* Announce a write and report its end. When a second write is announced, the socket is corked
 * (TCP_CORK in tcp(7)) until all announced writes have ended, so that they share packets. */
void connections_begin_write(struct connection_id id);
void connections_end_write(struct connection_id id);

/* Records that admission control rejected a call with the given monotonic deadline, which may pause
 * its connection (read_scheduler.h). */
void connections_record_rejection(struct connection_id id, uint64_t deadline_us);

/* Calls read_scheduler_tick, which unblocks connections, and returns its result. */
uint64_t connections_tick(uint64_t now_us);

/* Subtracts `bytes` from the estimated memory of a connection. A long-lived call uses this function
 * to report memory that it has freed, because the estimate includes all data that an open stream
 * has ever received. When the call ends, it must revoke its total with a negative value. */
void connections_credit(struct connection_id id, int64_t bytes);

/* Count the unsent responses of a connection that are charged to the gateway's response budget.
 * Remove a response before releasing its gRPC call, which keeps the descriptor open. */
void connections_add_response(struct connection_id id);
void connections_remove_response(struct connection_id id);

/* Closes the connections that have such responses but have not accepted any data for a minute,
 * because the gateway would otherwise never get that memory back. */
void connections_close_stalled(uint64_t now_us);

/* ---- Functions for hooks.c, which ignore descriptors that are not gRPC connections ---- */

/* Returns the ID of the connection on `fd`, or a zeroed ID if it is not a gRPC connection. Sets
 * *out_plaintext if the socket carries plaintext HTTP/2 rather than TLS. */
struct connection_id connections_find(int fd, bool *out_plaintext);

/* Gets the maximum size of the next read, which is SIZE_MAX if there is no limit. Returns NK_BUSY
 * if the connection is throttled, in which case gRPC is woken when it may read again. Returns
 * NK_UNAVAILABLE if a throttled connection has been shut down, which discards its backlog. */
NK_MUST_CHECK enum nk_err connections_begin_read(struct connection_id id, size_t *out_bytes_max);

/* Processes TLS bytes from the client. Returns false if the connection must be closed. */
bool connections_received_tls(struct connection_id id, struct nk_bytes bytes);

#define CONNECTIONS_RANDOM_BYTES ((size_t)32)

/* Returns the connection whose ClientHello contained `random`. Each connection is returned at most
 * once, so it cannot be matched to two TLS sessions. */
struct connection_id connections_claim(const uint8_t random[CONNECTIONS_RANDOM_BYTES]);

/* Processes HTTP/2 bytes from the client. Returns false if the connection must be closed. */
bool connections_received(struct connection_id id, uint8_t *data, size_t size);

/* Processes HTTP/2 bytes sent to the client. See frames_drained for the meaning of `drained`. */
void connections_sent(struct connection_id id, struct nk_bytes bytes, bool drained);

/* Records that the client certificate expires in `remaining_ms`. Data received after that closes
 * the connection. */
void connections_set_expiry(struct connection_id id, int64_t remaining_ms);

/* Writes a TLS failure to the audit log. `id` may be zeroed. */
void connections_audit_tls_failure(struct connection_id id, const char *reason);
