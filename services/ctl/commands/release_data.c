/* Implements "norikvctl release-data". */

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "common/base/units.h"

#include "services/ctl/admin_call.h"
#include "common/service/shard_list.h"

static const char help[] =
    "Usage: norikvctl release-data [OPTION...] NODE DATA\n"
    "\n"
    "Delete obsolete data that the status command reports for NODE. DATA is \"lost\" or\n"
    "\"salvaged\" for that directory in data_dir, or \"tables\" for the tables of replicas that "
    "are\n"
    "waiting for a snapshot. Data that was set aside after a divergence is not deleted.\n"
    "\n"
    "Except for data_dir/salvaged, a node deletes such data by itself once the other replicas\n"
    "have confirmed that they hold the shard. The data that remains may be the last copy of some\n"
    "writes, so first start any node that is down, or copy the data directory to another disk.\n"
    "\n"
    "The command asks for confirmation.\n"
    "\n" CTL_YES_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success, even if there was nothing to delete; 1 if the request was\n"
    "rejected; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl release-data node2 lost\n";

static void print_json(const Norikv__V1__ReleaseDataResponse *response)
{
    struct nk_buf memory = {0};
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "lost_bytes", response->lost_bytes);
    ctl_json_numbers(&json, "lost_shards", response->lost_shards, response->n_lost_shards);
    ctl_json_number(&json, "replica_bytes", response->replica_bytes);
    ctl_json_numbers(&json, "replica_shards", response->replica_shards, response->n_replica_shards);
    ctl_json_number(&json, "salvaged_bytes", response->salvaged_bytes);
    ctl_json_end(&json);
    nk_buf_deinit(&memory);
}

static void print_text(const Norikv__V1__ReleaseDataResponse *response)
{
    if (response->lost_bytes > 0) {
        (void)printf("deleting data_dir/lost (%" PRIu64 " bytes)\n", response->lost_bytes);
    }
    if (response->salvaged_bytes > 0) {
        (void)printf("deleting data_dir/salvaged (%" PRIu64 " bytes)\n", response->salvaged_bytes);
    }
    if (response->n_replica_shards > 0) {
        struct nk_buf list = {0};
        nk_shard_list_format(&list, response->replica_shards, response->n_replica_shards);
        (void)printf("deleting the outdated tables of %s %s (%" PRIu64 " bytes)\n",
                     response->n_replica_shards == 1 ? "shard" : "shards", (const char *)list.data,
                     response->replica_bytes);
        nk_buf_deinit(&list);
    } else if (response->lost_bytes == 0 && response->salvaged_bytes == 0) {
        (void)puts(
            "nothing was deleted, because there is no such data or the cluster may still need it");
    }
}

/* Parses the argument DATA. Reports a usage error and returns false if it is unknown. */
static bool parse_data(struct ctl_admin *command, const char *name,
                       Norikv__V1__ReleaseDataRequest__Data *out_data)
{
    if (strcmp(name, "lost") == 0) {
        *out_data = NORIKV__V1__RELEASE_DATA_REQUEST__DATA__LOST;
    } else if (strcmp(name, "salvaged") == 0) {
        *out_data = NORIKV__V1__RELEASE_DATA_REQUEST__DATA__SALVAGED;
    } else if (strcmp(name, "tables") == 0) {
        *out_data = NORIKV__V1__RELEASE_DATA_REQUEST__DATA__TABLES;
    } else {
        ctl_admin_usage_error(command, "DATA must be lost, salvaged or tables");
        return false;
    }
    return true;
}

enum ctl_exit ctl_release_data(int argc, char **argv)
{
    struct ctl_admin command = {.name = "release-data"};
    bool yes = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--yes", CTL_OPTION_FLAG, &yes},
    };
    Norikv__V1__ReleaseDataRequest request = NORIKV__V1__RELEASE_DATA_REQUEST__INIT;
    if (ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 2, 2) &&
        parse_data(&command, argv[1], &request.data) &&
        ctl_admin_confirm(&command, yes,
                          "The data will be deleted, even if it is the last copy "
                          "of some writes.")) {
        request.node_id = argv[0];
        const Norikv__V1__ReleaseDataResponse *response = ctl_admin_call(
            &command, "ReleaseData", &request.base, &norikv__v1__release_data_response__descriptor);
        if (response != NULL) {
            (command.common.json ? print_json : print_text)(response);
        }
    }
    return ctl_admin_end(&command);
}
