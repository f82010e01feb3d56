/* Faults of the facts of a process: a call may fail, and a process may die in it; then the change
 * was made or not. */

#include "tests/sim/cluster/world.h"

/* A call fails at most once for each armed fault. */
static enum nk_err meet_fault(void *ctx, enum sim_meta_call call, bool *out_happens)
{
    struct sim_process *process = ctx;
    struct sim_meta_fault *fault = &process->meta_fault;
    (void)call;
    if (process->kill_due || process->dying) {
        *out_happens = false;
        return NK_IO;
    }
    if (fault->countdown == 0 || --fault->countdown > 0) {
        return NK_OK;
    }
    sim_trace(process->world, "meta-fault", nk_err_name(fault->err), fault->happens);
    *out_happens = fault->happens;
    process->meta_failed = true;
    process->kill_due = fault->err == NK_OK;
    return fault->err == NK_OK ? NK_IO : fault->err;
}

void sim_meta_attach(struct sim_process *process)
{
    sim_meta_init(&process->meta);
    process->meta.fault = meet_fault;
    process->meta.ctx = process;
    process->env.meta = sim_meta_handle(&process->meta);
}
