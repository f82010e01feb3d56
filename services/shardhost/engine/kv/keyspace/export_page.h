#pragma once

/* Reads one page of an export (ExportKeyspaceResponse in admin.proto). */

#include "output.h"

/* Builds the page that starts at `cursor` in `output`, with the work of one slice. All pages of an
 * export must be read from the same snapshot. The page borrows from `cursor`. */
enum nk_err keyspace_read_export_page(struct keyspace_view *view,
                                      const Norikv__V1__ExportCursor *cursor,
                                      struct keyspace_output *output,
                                      Norikv__V1__ExportKeyspaceResponse **out_page);
