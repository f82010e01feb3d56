#pragma once

/* Describes the progress of repairs, based on the cluster view. */

#include "common/base/buf.h"

#include "services/ctl/view.h"

/* Appends one line for each repair in progress, starting with `prefix`. If many nodes are receiving
 * replicas, they share one line. */
void ctl_format_repairs(const Norikv__V1__ClusterView *view, const char *prefix,
                        struct nk_buf *out);
