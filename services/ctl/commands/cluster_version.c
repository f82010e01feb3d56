/* Implements "norikvctl cluster-version". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl cluster-version hold|release [OPTION...]\n"
    "\n"
    "Hold or release the cluster version, which is the oldest release that may run in the\n"
    "cluster. It normally advances as soon as all nodes run a newer release, and the upgrade\n"
    "then cannot be rolled back. The status command shows the version and whether it is held.\n"
    "An operator can hold the version, but only an administrator can release it.\n"
    "\n"
    "  hold              prevent the version from advancing; run this before an upgrade\n"
    "  release           end the hold, which finalizes the upgrade once all nodes are upgraded\n"
    "\n" CTL_YES_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl cluster-version hold\n"
    "  norikvctl cluster-version release\n";

static void change_hold(struct ctl_admin *command, const char *method,
                        const ProtobufCMessage *request)
{
    const Norikv__V1__ClusterVersion *response =
        ctl_admin_call(command, method, request, &norikv__v1__cluster_version__descriptor);
    if (response == NULL) {
        return;
    }
    if (command->common.json) {
        ctl_json_message(&response->base);
    } else if (response->held) {
        (void)printf("the cluster version is held at %s\n", response->version);
    } else {
        (void)printf(
            "the hold is released; the cluster version is %s, and advances when all nodes "
            "run a newer release and \"norikvctl status\" reports nothing that delays it\n",
            response->version);
    }
}

enum ctl_exit ctl_cluster_version(int argc, char **argv)
{
    struct ctl_admin command = {.name = "cluster-version"};
    bool yes = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--yes", CTL_OPTION_FLAG, &yes},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 1)) {
        return ctl_admin_end(&command);
    }
    static const char *const subcommands[] = {"hold", "release", NULL};
    const char *verb = command.argument_count > 0 ? argv[0] : "";
    if (!ctl_is_subcommand(verb, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, verb, subcommands);
    } else if (strcmp(verb, "hold") == 0) {
        Norikv__V1__HoldClusterVersionRequest request =
            NORIKV__V1__HOLD_CLUSTER_VERSION_REQUEST__INIT;
        change_hold(&command, "HoldClusterVersion", &request.base);
    } else if (ctl_admin_confirm(&command, yes,
                                 "Once all nodes run a newer release, the upgrade cannot be "
                                 "rolled back.")) {
        Norikv__V1__ReleaseClusterVersionRequest request =
            NORIKV__V1__RELEASE_CLUSTER_VERSION_REQUEST__INIT;
        change_hold(&command, "ReleaseClusterVersion", &request.base);
    }
    return ctl_admin_end(&command);
}
