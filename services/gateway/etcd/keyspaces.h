#pragma once

/* Implements the methods of Admin that list, create, change, delete and import keyspaces. All
 * functions must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"

/* These functions work like etcd_calls_accept and etcd_calls_cancel. */
void etcd_keyspaces_accept(struct etcd_calls *calls, struct gateway_request *request);
void etcd_keyspaces_cancel(struct gateway_request *request);

/* Starts a GATEWAY_OP_LIST_KEYSPACES request of the gateway itself, which is not authorized and
 * completes through `step->done`. Unless `shard` is NULL, only that shard is read. */
void etcd_keyspaces_list(struct etcd_calls *calls, struct gateway_request *step,
                         const uint32_t *shard);
