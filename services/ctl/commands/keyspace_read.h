#pragma once

/* Implements "norikvctl keyspace get" and "norikvctl keyspace scan". Both functions print any
 * error and set command->exit. */

#include "services/ctl/admin_call.h"

void ctl_keyspace_get(struct ctl_admin *command, char *name, const char *key);
void ctl_keyspace_scan(struct ctl_admin *command, char *name, const char *prefix, bool keys_only);
