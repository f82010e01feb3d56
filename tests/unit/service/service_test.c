#include <criterion/criterion.h>

#include "common/base/limits.h"
#include "common/service/service.h"

TestSuite(service, .timeout = 10);

Test(service, bus_address_is_relative_to_the_data_directory)
{
    char memory[NK_PATH_BYTES_MAX];
    struct nk_text address;
    nk_text_init(&address, memory, sizeof memory);
    nk_service_bus_address("gossip", &address);
    cr_expect_str_eq(memory, "ipc://run/gossip.bus");
}
