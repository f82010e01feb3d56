#pragma once

#include "env_posix.h"

/* Returns the path with which `fs` was opened, for use in messages. */
const char *env_posix_fs_root_name(const struct env_posix_fs *fs);

/* Appends "<what> <name>: <strerror(error)>". */
void env_posix_describe_errno(struct nk_text *text, const char *what, const char *name, int error);
