#pragma once

/* The gateway role: checks requests, sends them to shardhosts in batches, retries, and answers by
 * the deadline.  It knows neither gRPC nor HTTP: a front (grpc/, http/, the simulator)
 * turns each call into a gateway_request. */

#include "services/gateway/request/request.h"

extern const struct nk_role_ops gateway_role_ops;

struct gateway;

/* The settings of this process: constant, borrowed until deinit.  Any thread. */
const struct nk_config *gateway_config(const struct gateway *gateway);

/* Heartbeat of the gRPC front, at least once a second, while its port answers.  After the first
 * one, some seconds without any make the gateway not ready ("grpc-port").  Any thread. */
void gateway_beat(struct gateway *gateway);

/* host:port of this process's HTTP routes, as others are told; "" if it has none.  Constant,
 * borrowed until deinit.  Any thread. */
const char *gateway_http_address(const struct gateway *gateway);

/* Whether the caller may do that; `key` is for READ and WRITE.  Requests and watches are judged
 * when they are handed over; a front asks for what it answers itself, or to refuse early.
 * NK_UNAUTHENTICATED, NK_DENIED: the audit is told.  NK_UNAVAILABLE: the users are not known.
 * `text` then has the message.  Any thread. */
NK_MUST_CHECK enum nk_err gateway_authorize(struct gateway *gateway,
                                            const struct gateway_caller *caller,
                                            enum gateway_permission need, struct nk_bytes key,
                                            struct nk_text *text);

/* Hands a request over.  Any thread.  Once a stop has begun, done is called at once with
 * NK_UNAVAILABLE, on the caller's thread. */
void gateway_submit(struct gateway *gateway, struct gateway_request *request);

/* The caller has gone: the request is dropped wherever it is, and done comes with NK_CANCELLED
 * unless the answer was faster.  Any thread, at most once, after submit.  It may run while the loop
 * calls done; the request must stay in place until both have returned. */
void gateway_cancel(struct gateway *gateway, struct gateway_request *request);

/* For a front that cannot decode a response: logs `detail` with an id, and adds the message for the
 * caller, with that id, to `text`.  Loop thread, in `done` with NK_OK. */
void gateway_report_fault(struct gateway *gateway, enum nk_err err, const char *detail,
                          struct nk_text *text);

/* Any thread.  `closed` comes with NK_BUSY if there are too many watches, and with NK_UNAVAILABLE
 * when the role stops; once a stop has begun, at once and on the caller's thread.  It comes with
 * the errors of gateway_authorize as soon as the caller may not look. */
void gateway_watch_open(struct gateway *gateway, struct gateway_watch *watch);

/* `closed` follows, with NK_CANCELLED.  Any thread, at most once, after open; rules as for
 * gateway_cancel. */
void gateway_watch_close(struct gateway *gateway, struct gateway_watch *watch);

/* A copy of the current view as JSON text (nk_cluster_view_json: the body of /meta/cluster) or of
 * the Prometheus targets (/meta/targets), appended to `out`.  Any thread. */
void gateway_view_json(struct gateway *gateway, const struct nk_http_client *client,
                       struct nk_buf *out);
void gateway_targets_json(struct gateway *gateway, const struct nk_http_client *client,
                          struct nk_buf *out);

/* Where another process of this node serves HTTP, as far as the cluster's state says; `out_address`
 * has room for every address.  False: not known.  Any thread. */
bool gateway_process_address(struct gateway *gateway, const char *role, char *out_address);

/* Loop thread, after its last tick: stops without waiting for shardhosts.  When it returns, `done`
 * or `closed` has been called for everything that the fronts handed over, and new requests are
 * refused at once.  So the fronts can be closed, and then the role. */
void gateway_end(struct gateway *gateway);
