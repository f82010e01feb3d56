#pragma once

/* Implements "norikvctl export --keyspace". */

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"

/* Writes a keyspace to standard output as a snapshot of etcd, or prints the error. */
enum ctl_exit ctl_export_keyspace(const struct ctl_common *common, const char *keyspace);
