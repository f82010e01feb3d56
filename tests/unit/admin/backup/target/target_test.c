#include "services/admin/backup/target/target.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "services/admin/backup/target/http.h"

/* Opening a target sends no request. */
static enum nk_err open_target(const char *name, const char *credentials_url, const char *sts_url)
{
    struct nk_config config;
    nk_config_defaults(&config);
    config.backup.target = name;
    config.backup.s3.container_credentials_url = credentials_url;
    config.backup.s3.sts_endpoint = sts_url;
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    const struct admin_target_system system = {};
    struct admin_target *target;
    enum nk_err err = admin_target_open(&config, &system, &target, &reason);
    admin_target_close(&target);
    cr_expect_null(strstr(memory, "SECRET"), "%s", memory);
    return err;
}

Test(admin_target, a_malformed_target_is_not_quoted)
{
    cr_expect_eq(open_target("https://KEY:SECRET@s3.invalid/bucket", "", ""), NK_INVALID);
    cr_expect_eq(open_target("s3://KEY:SECRET@bucket", "", ""), NK_INVALID);
}

Test(admin_target, credentials_leave_the_machine_only_with_tls)
{
    static const struct {
        const char *url;
        enum nk_err err;
    } cases[] = {
        {"https://agent.invalid/v1", NK_OK},
        {"http://localhost:8080/v1", NK_OK},
        {"http://127.1.2.3", NK_OK},
        {"http://[::1]:8080/v1", NK_OK},
        {"http://agent.invalid/SECRET", NK_INVALID},
        {"http://127.0.0.1.invalid/", NK_INVALID},
        {"http://127.0.0.1:SECRET@agent.invalid/", NK_INVALID},
        {"http://", NK_INVALID},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        const char *url = cases[i].url;
        cr_expect_eq(open_target("s3://bucket", url, ""), cases[i].err, "%s", url);
        cr_expect_eq(open_target("s3://bucket", "", url), cases[i].err, "STS: %s", url);
    }
}

Test(admin_target, throttling_is_transient)
{
    cr_expect(http_is_transient(400, "Throttling"));
    cr_expect(http_is_transient(400, "ThrottlingException"));
    cr_expect(http_is_transient(403, "RequestThrottled"));
    cr_expect_not(http_is_transient(400, "InvalidArgument"));
}
