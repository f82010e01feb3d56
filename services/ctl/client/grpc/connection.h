#pragma once

/* A connection to one gateway, and the attempts that use it. The process has one current
 * connection, which all calls, pipelines and streams share, and which closes with its last user.
 *
 * gRPC performs I/O only while a completion queue is polled. Waiting for one attempt therefore
 * advances all attempts on the connection and its Heartbeat stream. Only the time that is spent
 * waiting counts as silence. */

#include "attempt.h"

struct connection;

/* Sets *connection to the current connection to the client's current node, which is opened if
 * necessary, and releases the previous value unless it is NULL. */
void connection_acquire(struct connection **connection, const struct client *client,
                        const struct credentials *credentials);

/* Releases the reference and sets *connection to NULL. Does nothing if *connection is NULL. */
void connection_release(struct connection **connection);

/* Sends the request and starts to receive the first response. The caller initializes the limits in
 * `attempt`, which must not move until attempt_close. */
void attempt_start(struct attempt *attempt, struct connection *connection,
                   const struct credentials *credentials, const char *path, grpc_slice request);

/* Sets the silence limits of an attempt, which grow while every node appears to be silent. */
void attempt_limit_silence(struct attempt *attempt, const struct client *client);

/* Waits until `message` is set, the call has ended or the connection is silent. Returns false if
 * `deadline_us` passes first. */
bool attempt_wait(struct attempt *attempt, uint64_t deadline_us);

/* Frees the message of a streaming call and starts to receive the next one. */
void attempt_receive_next(struct attempt *attempt);

/* Waits for the status, after canceling the call if `cancel` is set. The caller must then call
 * attempt_close. */
void attempt_finish(struct attempt *attempt, bool cancel);
void attempt_close(struct attempt *attempt);

/* Handles a finished attempt that has no response. If another node may help, replaces the
 * connection, selects the next node and returns true. A connection that has already been replaced
 * does not change the current node. */
bool attempt_fail_over(const struct attempt *attempt, const struct client *client);

/* ---- Retries ---- */

/* The failed attempts of a call or a stream. The caller sets `start_us` and zeroes the rest. */
struct retries {
    uint64_t start_us;
    uint64_t failover_count;
    uint64_t pause_count;

    /* The number of consecutive attempts that did not reach a gateway, whether a TLS handshake was
     * rejected in one of them, and the number of consecutive attempts that failed to connect. */
    size_t unreached_count;
    bool has_tls_failure;
    size_t refused_count;
};

/* Diagnoses a failed attempt, fails over if necessary, and returns the pause before the next
 * attempt in milliseconds. After a failover, there is no pause until every node has been
 * tried. */
uint64_t retries_record(struct retries *retries, const struct client *client,
                        struct attempt *attempt);

/* Returns whether the addresses or the TLS options are evidently wrong. */
bool retries_are_futile(const struct retries *retries, const struct client *client);
