/* Injects metadata faults. A call can fail, or the process can be killed during the call. In both
 * cases, the change may or may not take effect. */

#include "tests/sim/env/world.h"

/* Decides the result of a metadata call. Each scheduled fault fails at most one call. */
static enum nk_err inject_fault(void *ctx, enum sim_meta_call, bool *out_applied)
{
    struct sim_process *process = ctx;
    struct sim_meta_fault *fault = &process->meta_fault;
    process->meta_calls++;
    if (process->kill_pending || process->terminating) {
        *out_applied = false;
        return NK_IO;
    }
    if (fault->countdown == 0 || --fault->countdown > 0) {
        return NK_OK;
    }
    sim_trace(process->world, "metadata-error", nk_err_name(fault->err), fault->takes_effect);
    *out_applied = fault->takes_effect;
    process->meta_failed = true;
    if (fault->err != NK_OK) {
        return fault->err;
    }
    sim_process_kill_after_event(process);
    return NK_IO;
}

void sim_meta_attach(struct sim_process *process)
{
    sim_meta_init(&process->meta);
    process->meta.fault = inject_fault;
    process->meta.ctx = process;
    process->env.meta = sim_meta_handle(&process->meta);
}
