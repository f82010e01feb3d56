#include "services/ctl/client/interrupt.h"

#include <signal.h>
#include <stddef.h>

static volatile sig_atomic_t interrupted;

static void record_interrupt(int)
{
    interrupted = 1;
}

void ctl_handle_interrupts(void)
{
    const struct sigaction action = {.sa_handler = record_interrupt, .sa_flags = (int)SA_RESETHAND};
    (void)sigaction(SIGINT, &action, NULL);
    (void)sigaction(SIGTERM, &action, NULL);
}

bool ctl_is_interrupted(void)
{
    return interrupted != 0;
}
