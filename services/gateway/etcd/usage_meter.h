#pragma once

/* Counts what each keyspace uses at this gateway, sends the counts to the shardhosts, and logs
 * rejected requests. The section "Usage" of README.md explains the design. The functions that count
 * are thread-safe, and the others must be called on the event loop thread. */

#include "services/gateway/routing/dispatcher.h"

/* The interval between two updates. */
#define USAGE_UPDATE_INTERVAL_US NK_US_PER_SEC

/* A keyspace's rejections are logged at most once in this interval, and each update logs at most
 * this many keyspaces. */
#define USAGE_LOG_INTERVAL_US    (10 * USAGE_UPDATE_INTERVAL_US)
#define USAGE_LOG_LINES_MAX      ((size_t)10)

struct usage_meter_options {
    /* These pointers are borrowed. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    const struct nk_log *log;

    /* UsageUpdate.gateway. */
    uint64_t gateway_id;
};

struct usage_meter;

void usage_meter_open(const struct usage_meter_options *options, struct usage_meter **out_meter);

/* Frees the meter and its unsent counts. The dispatcher must have been closed. */
void usage_meter_close(struct usage_meter **meter);

/* Counts a request that has completed after `duration_us`. Does nothing unless it is a request of
 * the etcd API whose caller has a keyspace. */
void usage_meter_count_request(struct usage_meter *meter, const struct gateway_request *request,
                               uint64_t duration_us);

/* Does the same for a request that a frontend has rejected without submitting it. */
void usage_meter_count_rejection(struct usage_meter *meter, const struct gateway_caller *caller,
                                 enum gateway_op op, enum nk_err err);

struct usage_work {
    uint64_t time_us;
    uint64_t read_bytes;
    uint64_t written_bytes;
    uint64_t watch_response_count;

    /* The change of the number of open watches. */
    int watches;
};

/* Counts work for a keyspace, whose name and instance must come from the authorizer. */
void usage_meter_add(struct usage_meter *meter, const char *keyspace, uint64_t instance,
                     struct usage_work work);

/* Sends the counts and logs the rejections if that is due. Returns the time of the next tick, or
 * UINT64_MAX. Call it before gateway_dispatcher_tick. */
uint64_t usage_meter_tick(struct usage_meter *meter, uint32_t cluster_version, uint64_t now_us);
