#pragma once

/* Formats the commands that norikvctl recommends. When such a command is pasted into a shell, it
 * acts on the cluster that was contacted, or fails. It must end its line, because punctuation would
 * become a part of its last argument. */

#include "services/ctl/options.h"

/* Appends a space and an argument, which is quoted if a shell would interpret it. */
void ctl_append_argument(struct nk_buf *out, const char *word);

/* Appends the options for the addresses and the credentials in `common`, including those that came
 * from the environment. Each option is preceded by a space. */
void ctl_append_connection_options(struct nk_buf *out, const struct ctl_common *common);

/* Returns the same options, preceded by --cluster if the cluster has reported its ID. The result is
 * valid until the next call. */
const char *ctl_cluster_options(const struct ctl_common *common);

/* Prints a line from the server. A command in it has the option --cluster, to which this function
 * adds the connection options. */
void ctl_print_server_text(FILE *stream, const struct ctl_common *common, const char *text);
