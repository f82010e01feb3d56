/* Redirects gRPC's log to the log of the gateway. */

#include "services/gateway/grpc/internal.h"

#include <grpc/support/log.h>

/* The maximum number of lines logged per audit period. */
#define LINES_MAX 20

/* The target is global, because gRPC's log callback has no context argument. The lock keeps it
 * valid during a call, because gRPC's threads outlive the frontend. */
static const struct gateway_grpc_options *target;
static pthread_mutex_t target_lock = PTHREAD_MUTEX_INITIALIZER;

/* Applies the rate limit. Most errors that gRPC logs are protocol violations, which a client can
 * trigger at will. */
static bool within_rate_limit(void)
{
    static uint64_t period;
    static unsigned count;
    uint64_t now = nk_mono_us(&target->clock) / NK_AUDIT_PERIOD_US;
    count = now == period ? count + 1 : 1;
    period = now;
    return count <= LINES_MAX;
}

static void forward_log_line(gpr_log_func_args *args)
{
    enum nk_log_level level = args->severity == GPR_LOG_SEVERITY_ERROR ? NK_LOG_WARN : NK_LOG_DEBUG;
    (void)pthread_mutex_lock(&target_lock);
    if (target != NULL && within_rate_limit()) {
        NK_LOG_AT(&target->log, level, "gateway.grpc", "gRPC library message",
                  NK_LOG_TEXT("message", args->message), NK_LOG_TEXT("file", args->file),
                  NK_LOG_NUMBER("line", args->line));
    }
    (void)pthread_mutex_unlock(&target_lock);
}

static void set_target(const struct gateway_grpc_options *options)
{
    (void)pthread_mutex_lock(&target_lock);
    target = options;
    (void)pthread_mutex_unlock(&target_lock);
}

void frontend_log_init(const struct gateway_grpc_options *options)
{
    set_target(options);
    gpr_set_log_function(forward_log_line);
    gpr_set_log_verbosity(GPR_LOG_SEVERITY_ERROR);
}

void frontend_log_deinit(void)
{
    set_target(NULL);
}
