#pragma once

#include "tests/hostile/template.h"

/* The choices of a flow. Its text consists of the method and these choices. */
struct flow_shape {
    struct method *method;
    enum protocol protocol;
    size_t caller_count;
    size_t connection_count;

    /* The number of the only node to use, counted from 1, or 0 for all nodes. */
    size_t node;

    /* The number of calls of each caller, or 0 for no limit. */
    uint64_t call_count;
    uint64_t start_ms;
    uint64_t pause_ms;
    uint64_t timeout_ms;

    /* The interval at which all connections send their output together, or 0. */
    uint64_t burst_ms;

    /* Whether a connection is replaced whenever one of its calls ends. */
    bool reconnects;

    /* The rate at which each connection reads, or UINT64_MAX. */
    uint64_t read_bytes_per_s;
    uint32_t window_bytes;

    /* A call sends the messages of the first template, and then those of the second. */
    struct template_field *templates[2];
    uint64_t message_counts[2];
    bool half_closes;
};

/* Makes the choices. The templates are allocated from `arena`. */
struct flow_shape flow_shape_choose(struct method *method, struct choices *choices,
                                    struct nk_arena *arena);
