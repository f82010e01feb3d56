#pragma once

/* Builds an archive of regular files in the POSIX ustar format. */

#include "common/base/buf.h"

#define TAR_DIRECTORY_BYTES_MAX ((size_t)155)
#define TAR_NAME_BYTES_MAX      ((size_t)100)

/* Appends the file `directory`/`name`. The contents must be smaller than 8 GiB. */
void tar_add_file(struct nk_buf *archive, const char *directory, const char *name,
                  uint64_t modified_s, struct nk_bytes contents);

/* Appends the end-of-archive marker. */
void tar_finish(struct nk_buf *archive);
