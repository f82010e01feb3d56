/* The one place that meets gRPC's logging, which newer versions have changed. */

#include "services/gateway/grpc/internal.h"

#include <grpc/support/log.h>

#define LINES_MAX 20 /* in one period of the audit */

/* gRPC's hook has no context, so there is one log for the process. */
static _Atomic(const struct gateway_grpc_options *) target;

/* What gRPC calls an error is mostly a caller who broke the protocol, as often as it likes. */
static bool has_room(const struct gateway_grpc_options *options)
{
    static _Atomic uint64_t period;
    static _Atomic unsigned count;
    uint64_t now = nk_mono_us(&options->clock) / NK_AUDIT_PERIOD_US;
    if (atomic_exchange(&period, now) != now) {
        atomic_store(&count, 0);
    }
    return atomic_fetch_add(&count, 1) < LINES_MAX;
}

static void write_line(gpr_log_func_args *args)
{
    const struct gateway_grpc_options *options = atomic_load(&target);
    if (options == NULL || (strcasestr(args->message, "assertion") == NULL && !has_room(options))) {
        return;
    }
    enum nk_log_level level = args->severity == GPR_LOG_SEVERITY_ERROR ? NK_LOG_WARN : NK_LOG_DEBUG;
    NK_LOG_AT(&options->log, level, "gateway.grpc", "gRPC says",
              NK_LOG_TEXT("message", args->message), NK_LOG_TEXT("file", args->file),
              NK_LOG_NUMBER("line", args->line));
}

void rpc_log_init(const struct gateway_grpc_options *options)
{
    atomic_store(&target, options);
    gpr_set_log_function(write_line);
    gpr_set_log_verbosity(GPR_LOG_SEVERITY_ERROR);
}

void rpc_log_deinit(void)
{
    atomic_store(&target, NULL);
}
