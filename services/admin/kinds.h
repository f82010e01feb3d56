#pragma once

/* The kinds of operations. */

#include "services/admin/work.h"

extern const struct work_kind backup_kind;  /* backup.c */
extern const struct work_kind verify_kind;  /* check.c */
extern const struct work_kind delete_kind;  /* tidy.c */
extern const struct work_kind restore_kind; /* restore.c */
extern const struct work_kind trees_kind;   /* trees.c: flush and compact */
