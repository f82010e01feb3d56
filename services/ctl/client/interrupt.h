#pragma once

/* Lets a long command shut down in an orderly way after SIGINT or SIGTERM. */

/* Makes the first SIGINT or SIGTERM set a flag and interrupt blocking system calls. Repeating the
 * signal kills the process. */
void ctl_handle_interrupts(void);

bool ctl_is_interrupted(void);
