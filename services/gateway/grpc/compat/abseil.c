/* Debian builds Abseil without NDEBUG, so each of gRPC's mutexes records the lock order in a global
 * graph in order to detect deadlocks. Upstream's release builds do not pay this cost. */

#include <absl/base/options.h>
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>

#include "services/gateway/grpc/internal.h"

#define QUOTE(name)           #name
#define EXPAND_TO_TEXT(macro) QUOTE(macro)

/* The value of absl::OnDeadlockCycle::kIgnore. */
#define IGNORE_CYCLES         0

/* Calls the public function absl::SetMutexDeadlockDetectionMode. Abseil has no C interface, so the
 * function is found by the name that the Itanium C++ ABI (section 5.1) assigns to it. */
void rpc_disable_deadlock_detection(void)
{
    static const char version[] = EXPAND_TO_TEXT(ABSL_OPTION_INLINE_NAMESPACE_NAME);
    char name[128];
    (void)snprintf(name, sizeof name,
                   "_ZN4absl%zu%s29SetMutexDeadlockDetectionModeENS0_15OnDeadlockCycleE",
                   strlen(version), version);
    void *address = dlsym(RTLD_DEFAULT, name);
    if (address != NULL) {
        void (*set_mode)(int mode);
        memcpy(&set_mode, &address, sizeof address);
        set_mode(IGNORE_CYCLES);
    }
}
