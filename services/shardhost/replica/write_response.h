#pragma once

/* Converts the result of an applied command into the response to its request. */

#include "services/shardhost/replica/replica.h"

/* Responds to a write whose entry has been applied. The response depends only on the operation and
 * on `result`, so a retry receives the same response as the first attempt. */
void write_response_send(const struct request *write, const struct kv_result *result);

/* Responds to a transaction that has been evaluated. The version in `result` is {0,0} if the
 * transaction consists of checks and has no log entry. */
void write_response_send_txn(const struct request *write, const struct kv_result *result);

/* Sends the response of a complete query of a keyspace. The request may also be a read. */
void write_response_send_query(const struct request *request, struct kv_query *query);

/* Responds to the write that has started the deletion which `result` has ended, if that write is
 * waiting at this replica. Resumes the renewals that have waited for the deletion. */
void write_response_end_deletion(struct replica *replica, const struct kv_result *result);
