#pragma once

/* The gateway role validates requests, sends them to shardhosts in batches, retries them and
 * responds by the deadline. It is independent of gRPC and HTTP, because a frontend converts each
 * call into a gateway_request. */

#include "services/gateway/request/request.h"

extern const struct nk_role_ops gateway_role_ops;

struct gateway;
struct nk_problem_list;

/* Returns the configuration, which is valid until deinit. Thread-safe. */
const struct nk_config *gateway_config(const struct gateway *gateway);

/* Returns the log, which is valid until deinit. Thread-safe. */
const struct nk_log *gateway_log(const struct gateway *gateway);

/* Records that the gRPC port is accepting connections. After the first call, the frontend must call
 * this function at least once a second. Otherwise, the "grpc-port" readiness check fails after a
 * few seconds. Thread-safe. */
void gateway_record_port_heartbeat(struct gateway *gateway);

/* Returns the advertised HTTP host:port, or "" if there is no HTTP server. The string is valid
 * until deinit. Thread-safe. */
const char *gateway_http_address(const struct gateway *gateway);

/* Returns the short ID of the cluster, or 0 before the gateway has joined one. Thread-safe. */
uint64_t gateway_short_cluster_id(const struct gateway *gateway);

/* Returns whether the cluster can have users, which requires a cluster secret. Thread-safe. */
bool gateway_has_users(const struct gateway *gateway);

/* Verifies the caller's credentials and sets its `user` and `tenant`. Later checks of the same
 * caller do not repeat the verification. The user is unknown while the user list is loading, and if
 * the credentials are invalid, which is not audited. Then assigns caller->account, unless it is
 * NULL, to the tenant. Returns false if the connection does not fit into that tenant's account, in
 * which case a new request must be rejected. Thread-safe. */
bool gateway_identify(struct gateway *gateway, struct gateway_caller *caller);

/* Returns whether auth.metrics_token_file is set and contains `token`. Thread-safe. */
bool gateway_is_metrics_token(const struct gateway *gateway, const char *token);

/* Returns a number that increases whenever a caller may have lost a permission. The watches that
 * lost their permission have been closed by then. Thread-safe. */
uint64_t gateway_permissions_generation(const struct gateway *gateway);

/* Checks a caller's permission. `key` applies only to reads and writes. Submitted requests and
 * watches are checked automatically, so a frontend needs this function only for its own routes or
 * to reject a request early.
 *
 * Returns NK_UNAUTHENTICATED or NK_DENIED, both of which are audited, or NK_UNAVAILABLE if the user
 * list is not current. On failure, appends the reason to `text`. Thread-safe. */
enum nk_err gateway_authorize(struct gateway *gateway, const struct gateway_caller *caller,
                              enum gateway_permission permission, struct nk_bytes key,
                              struct nk_text *text);

/* Returns whether a request that needs `permission` would be queued because the gateway is still
 * loading the user list. In that case, the frontend must submit the request instead of calling
 * gateway_authorize, which does not wait for the list. Thread-safe. */
bool gateway_must_wait(struct gateway *gateway, const struct gateway_caller *caller,
                       enum gateway_permission permission);

struct nk_trust;

/* Gives the gateway the authorities of its TLS ports, to which it adds the issuers of its users.
 * Must be called before the first tick. `trust` must outlive the gateway. */
void gateway_set_trust(struct gateway *gateway, struct nk_trust *trust);

/* Returns the current time plus limits.request_timeout_ms. Thread-safe. */
uint64_t gateway_default_deadline_us(const struct gateway *gateway);

/* Queues a request for the next tick of the event loop. During shutdown, `done` is called
 * immediately on the calling thread with NK_UNAVAILABLE. Thread-safe. */
void gateway_submit(struct gateway *gateway, struct gateway_request *request);

/* Like gateway_submit, but leaves waking the event loop to the caller, so that several requests
 * reach the same tick. Returns true if the caller must call gateway_wake before it blocks. Both
 * functions are thread-safe. */
[[nodiscard]] bool gateway_enqueue(struct gateway *gateway, struct gateway_request *request);
void gateway_wake(struct gateway *gateway);

/* Adds a request that a frontend has rejected to the request metrics. Thread-safe. */
void gateway_count_rejection(struct gateway *gateway, const struct gateway_caller *caller,
                             enum gateway_op op, enum nk_err err);

/* Adds a message of a Pipeline stream to the metrics. Thread-safe. */
void gateway_count_pipelined(struct gateway *gateway, size_t call_count);

/* Cancels a submitted request. `done` receives NK_CANCELLED unless the request has already
 * completed. Call this function at most once, from any thread. It may run concurrently with `done`,
 * so the request must remain valid until both have returned. */
void gateway_cancel(struct gateway *gateway, struct gateway_request *request);

/* Logs `detail` with a new error ID, and appends a message with that ID to `text`. A frontend calls
 * this function from `done` if it cannot decode a successful response. */
void gateway_report_fault(struct gateway *gateway, enum nk_err err, const char *detail,
                          struct nk_text *text);

/* Opens a watch, and charges it to caller.account. If the watch does not fit or the gateway is
 * shutting down, `closed` is called immediately on the calling thread. Thread-safe.
 *
 * `closed` receives NK_BUSY if the budget rejects or reclaims the watch, or an error from
 * gateway_authorize if the caller lacks or loses the permission. At shutdown, a cluster watch
 * receives NK_UNAVAILABLE.
 *
 * A lock wait and a Heartbeat stream receive NK_INVALID or NK_TOO_LARGE if the request is
 * malformed, and NK_INTERRUPTED at shutdown. A key watch can also receive these errors:
 *
 * - NK_INVALID or NK_TOO_LARGE if the request or its resume token is malformed. A request must not
 *   have both a resume token and `send_initial_state`.
 * - NK_INTERRUPTED at shutdown, or if a watched shard is unavailable. The client can resume with
 *   its last token.
 * - NK_OUT_OF_RANGE if events have been lost. The client must start again without a token. */
void gateway_watch_open(struct gateway *gateway, struct gateway_watch *watch);

/* Reports that the frontend has sent and freed responses of a key watch or an etcd stream. `size`
 * is the total size that they had when they were delivered. While a watch has a window of
 * unconsumed responses, the gateway holds back further events. The frontend therefore needs no
 * limit on its queue.
 *
 * Thread-safe. The call may run concurrently with `closed` or after it, as long as the watch and
 * the gateway are still valid, and then has no effect. */
void gateway_watch_consumed(struct gateway *gateway, struct gateway_watch *watch, size_t size);

/* Closes an open watch, after which `closed` receives NK_CANCELLED. The threading rules of
 * gateway_cancel apply. */
void gateway_watch_close(struct gateway *gateway, struct gateway_watch *watch);

/* Appends the JSON body of /meta/user to `out`. Fails like gateway_authorize if the caller lacks
 * the view permission, and then appends nothing. Thread-safe. */
enum nk_err gateway_caller_json(struct gateway *gateway, const struct gateway_caller *caller,
                                struct nk_buf *out, struct nk_text *text);

/* These functions append the JSON body of /meta/cluster and /meta/targets, respectively, to `out`.
 * Thread-safe. */
void gateway_view_json(struct gateway *gateway, const struct nk_http_client *client,
                       struct nk_buf *out);
void gateway_targets_json(struct gateway *gateway, const struct nk_http_client *client,
                          struct nk_buf *out);

/* Looks up the HTTP address of another process on this node. `out_address` must be as large as
 * nk_cluster_member.http_address. Returns false if the process is unknown. Thread-safe. */
bool gateway_process_address(struct gateway *gateway, const char *role, char *out_address);

/* Adds the problems that do not depend on the admin process to an empty list, for the simulator.
 * Changes no state, and therefore returns false if an evaluation of the health is pending. */
bool gateway_inspect_problems(const struct gateway *gateway, struct nk_problem_list *list);

/* Stops the gateway without waiting for shardhosts, and runs the final callback of every request
 * and watch. New requests are rejected, so the frontends and then the role can be closed. Must be
 * called on the event loop thread after the last tick. */
void gateway_abort(struct gateway *gateway);
