/* Implements "norikvctl accept". */

#include <stdio.h>

#include "common/base/units.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl accept [OPTION...] --shards LIST\n"
    "\n"
    "Reopen shards that are awaiting a restore after a recovery, or that an unfinished restore\n"
    "has left closed. The shards then serve their current contents, which may be empty, outdated\n"
    "or partially restored. If a backup has newer data, use the restore command instead.\n"
    "\n"
    "With --from, resolve a divergence that has no majority. The replica on that node is kept,\n"
    "and the replicas that differ from it are rebuilt. Their data is set aside first. Wait until\n"
    "the status command reports a healthy cluster before you stop a node.\n"
    "\n"
    "A restore that is still writing to one of the shards fails. Shards that are already serving\n"
    "do not change. The command asks for confirmation.\n"
    "\n"
    "  --shards LIST     the shards to accept, such as 3,17,40-45\n"
    "  --from NODE       keep this node's replicas of shards that have "
    "diverged\n" CTL_YES_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the request was rejected; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl accept --shards 3,17,40-45\n"
    "  norikvctl accept --shards 7 --from node2\n";

static void print_accepted(const struct ctl_admin *command, const uint32_t *shards, size_t count)
{
    struct nk_buf memory = {0};
    if (command->common.json) {
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_numbers(&json, "accepted", shards, count);
        ctl_json_end(&json);
    } else {
        nk_shard_list_format(&memory, shards, count);
        (void)printf("accepted %s %s\n", count == 1 ? "shard" : "shards",
                     (const char *)memory.data);
    }
    nk_buf_deinit(&memory);
}

/* Begins with the highest ID, so that a list with a nonexistent shard changes nothing. Stops at the
 * first failure. */
static void accept_shards(struct ctl_admin *command, const uint32_t *shards, size_t count,
                          const char *from)
{
    size_t remaining = count;
    for (; remaining > 0; remaining--) {
        Norikv__V1__AcceptShardRequest request = NORIKV__V1__ACCEPT_SHARD_REQUEST__INIT;
        request.shard = shards[remaining - 1];
        request.from_node_id = (char *)(uintptr_t)from;
        if (ctl_admin_call(command, "AcceptShard", &request.base,
                           &norikv__v1__accept_shard_response__descriptor) == NULL) {
            break;
        }
    }
    if (remaining < count) {
        print_accepted(command, shards + remaining, count - remaining);
    }
}

enum ctl_exit ctl_accept(int argc, char **argv)
{
    struct ctl_admin command = {.name = "accept"};
    const char *list = "";
    const char *from = "";
    bool yes = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--shards", CTL_OPTION_TEXT, &list},
        {"--from", CTL_OPTION_TEXT, &from},
        {"--yes", CTL_OPTION_FLAG, &yes},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        return ctl_admin_end(&command);
    }
    uint32_t *shards;
    size_t count;
    if (!nk_shard_list_parse(list, &command.arena, &shards, &count)) {
        ctl_admin_usage_error(&command,
                              "--shards requires a list of shard IDs, such as 3,17,40-45");
    } else if (ctl_admin_confirm(
                   &command, yes,
                   from[0] != '\0'
                       ? "Replicas that differ from that node's will be replaced with its data."
                       : "The listed shards will serve their current contents, even if "
                         "keys are missing or outdated.")) {
        accept_shards(&command, shards, count, from);
    }
    return ctl_admin_end(&command);
}
