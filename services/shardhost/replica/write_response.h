#pragma once

/* Converts the result of an applied command into the response to its request. */

#include "services/shardhost/replica/replica.h"

/* Responds to a write whose entry has been applied. The response depends only on the operation and
 * on `result`, so a retry receives the same response as the first attempt. */
void write_response_send(const struct request *write, const struct kv_result *result);
