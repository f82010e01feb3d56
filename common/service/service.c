#include "common/service/service.h"

void nk_service_bus_address(const char *role, struct nk_text *out_address)
{
    nk_text_printf(out_address, "ipc://run/%s.bus", role);
}

void nk_service_log_loopback_only(const struct nk_service_context *context, const char *role)
{
    nk_log_error(&context->env->log, role, "listening only on loopback, but the seeds are remote",
                 NK_LOG_TEXT("rpc_addr", context->config->rpc_addr),
                 NK_LOG_TEXT("action", "set rpc_addr to 0.0.0.0:PORT or to an external address, or "
                                       "correct the host name in /etc/hosts"));
}

uint64_t nk_service_first_contact_us(const struct nk_service_context *context)
{
    if (context->loopback_only) {
        return 0;
    }

    /* Delivery takes half a round trip, and the other half is a safety margin. With a secret, a
     * datagram for a restarted process needs two more round trips (common/secret/README.md). */
    return (context->secret != NULL ? 3 : 1) * NK_ROUND_TRIP_ASSUMED_US;
}
