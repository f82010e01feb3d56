#pragma once

/* Describes the progress of repairs, based on the cluster view. */

#include "common/base/buf.h"

#include "services/admin/ctl/view.h"

/* Appends a sentence for each repair, each with its line end and `prefix` before it. */
void ctl_repair_add(const Norikv__V1__ClusterView *view, const char *prefix, struct nk_buf *out);
