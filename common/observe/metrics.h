#pragma once

/* The registry's internal lists. One thread appends while other threads read without locks. A node
 * is fully initialized before a release store publishes it, readers use acquire loads, and nodes
 * are never unlinked before nk_registry_close. */

#include "common/base/map.h"
#include "common/observe/observe.h"

enum metric_type {
    METRIC_COUNTER,
    METRIC_GAUGE,
    METRIC_HISTOGRAM,
};

/* After a series has been published, only `next` and `shown` change. */
struct nk_series {
    _Atomic(struct nk_series *) next;
    _Atomic bool shown;

    /* The rendered labels without braces, such as operation="put",status="success". May be
     * empty. */
    char *labels;
    union {
        struct nk_counter *counter;
        struct nk_gauge *gauge;
        struct nk_histogram *histogram;
    };
};

struct family {
    _Atomic(struct family *) next;
    char *name;
    char *help;
    enum metric_type type;
    enum nk_metric_scale scale;
    _Atomic(struct nk_series *) first;

    /* Only the registering thread accesses `last` and `known`. */
    struct nk_series *last;

    /* The label sets of all series in the family. Used by an NK_INVARIANT check to detect duplicate
     * series. */
    struct nk_map known;
};

struct process_metrics;

struct nk_registry {
    _Atomic(struct family *) first;
    struct family *last;

    /* NULL unless nk_registry_add_process has been called. */
    _Atomic(struct process_metrics *) process;
    struct nk_gauge build_info;
    char *role;
};

/* Updates the process_* metrics if they are registered. */
void process_metrics_refresh(struct nk_registry *registry);
