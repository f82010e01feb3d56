#pragma once

/* Implements the methods of Admin that list, create, change, delete and import keyspaces. All
 * functions must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"

/* These functions work like etcd_calls_accept and etcd_calls_cancel. */
void etcd_keyspaces_accept(struct etcd_calls *calls, struct gateway_request *request);
void etcd_keyspaces_cancel(struct gateway_request *request);
