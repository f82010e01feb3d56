#pragma once

/* Serves read-only transactions. Transactions that write are served by write.h. */

#include "services/shardhost/replica/replica.h"

/* Executes the gets of a TxnRequest at one log index, with the strongest consistency level that any
 * of them requests. The response may be sent after the function returns. The request fails with
 * NK_RESPONSE_FULL if the response would exceed NK_RESPONSE_BYTES_MAX.
 *
 * The request may instead consist of checks, which are evaluated as a linearizable read. */
void txn_read_serve(const struct request *txn);
