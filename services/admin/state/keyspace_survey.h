#pragma once

/* Completes the upgrade of the keyspaces to cluster version 0.13.0. The user list names only the
 * keyspaces that have users, so the *survey* lists every shard once, and adds a record for each
 * other keyspace of an earlier release. It resumes after a failover, because UserList.needs_survey
 * is cleared only at its end. All functions must be called on the event loop thread. */

#include "services/admin/state/context.h"

struct keyspace_survey;

/* Creates an idle survey, which borrows `admin`. */
struct keyspace_survey *keyspace_survey_new(struct admin *admin);

/* Frees the survey and sets *survey to NULL. Freeing NULL is a no-op. */
void keyspace_survey_free(struct keyspace_survey **survey);

/* Migrates the user list and lists the next shard, if this process is active and that is due. */
void keyspace_survey_tick(struct keyspace_survey *survey);
