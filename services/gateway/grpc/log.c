/* Redirects gRPC's log. gRPC 1.67 removed this interface, and later versions write to stderr. */

#include "services/gateway/grpc/internal.h"

#include <grpc/support/log.h>

#if NK_GRPC_HAS_LOG_FUNCTION

/* The maximum number of lines logged per audit period. */
#define LINES_MAX 20

/* The target is global, because gRPC's log callback has no context argument. */
static _Atomic(const struct gateway_grpc_options *) target;

/* Applies the rate limit. Most errors that gRPC logs are protocol violations, which a client can
 * trigger at will. */
static bool within_rate_limit(const struct gateway_grpc_options *options)
{
    static _Atomic uint64_t period;
    static _Atomic unsigned count;
    uint64_t now = nk_mono_us(&options->clock) / NK_AUDIT_PERIOD_US;
    if (atomic_exchange(&period, now) != now) {
        atomic_store(&count, 0);
    }
    return atomic_fetch_add(&count, 1) < LINES_MAX;
}

static void forward_log_line(gpr_log_func_args *args)
{
    const struct gateway_grpc_options *options = atomic_load(&target);
    if (options == NULL ||
        (strcasestr(args->message, "assertion") == NULL && !within_rate_limit(options))) {
        return;
    }
    enum nk_log_level level = args->severity == GPR_LOG_SEVERITY_ERROR ? NK_LOG_WARN : NK_LOG_DEBUG;
    NK_LOG_AT(&options->log, level, "gateway.grpc", "gRPC library message",
              NK_LOG_TEXT("message", args->message), NK_LOG_TEXT("file", args->file),
              NK_LOG_NUMBER("line", args->line));
}

void rpc_log_init(const struct gateway_grpc_options *options)
{
    atomic_store(&target, options);
    gpr_set_log_function(forward_log_line);
    gpr_set_log_verbosity(GPR_LOG_SEVERITY_ERROR);
}

void rpc_log_deinit(void)
{
    atomic_store(&target, NULL);
}

#else

void rpc_log_init(const struct gateway_grpc_options *options)
{
    (void)options;
}

void rpc_log_deinit(void)
{
}

#endif
