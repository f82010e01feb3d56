#include "services/admin/backup/target/credentials_file.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"

#define PROFILE "aws_access_key_id = KEY\naws_secret_access_key = SECRET\n"

Test(admin_credentials_file, reads_lines_and_profiles)
{
    static const struct {
        const char *file;
        const char *session_token;
    } cases[] = {
        {"KEY\nSECRET", ""},
        {"\xef\xbb\xbfKEY \r\n\r\n\tSECRET \r\n", ""},
        {"KEY\nSECRET\na/b+c==\n", "a/b+c=="},
        {"[default]\n" PROFILE, ""},
        {"# comment\n[only]\n" PROFILE "; comment\nregion=eu-west-1\n", ""},
        {"[other]\nrole_arn = x\n[default]\n" PROFILE "[last]\naws_session_token = x\n", ""},
        {"[default]\r\nAWS_SESSION_TOKEN=a==\r\n" PROFILE, "a=="},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct credentials credentials = {0};
        cr_assert_eq(
            credentials_file_parse(nk_bytes_of_string(cases[i].file), &credentials, &reason), NK_OK,
            "case %zu: %s", i, memory);
        cr_expect_str_eq(credentials.access_key, "KEY");
        cr_expect_str_eq(credentials.secret, "SECRET");
        cr_expect_str_eq(credentials.session_token, cases[i].session_token);
        credentials_deinit(&credentials);
    }
}

Test(admin_credentials_file, rejects_other_files_without_quoting_them)
{
    static const char *const files[] = {
        "",
        "KEY:SECRET\n",
        "KEY\nSECRET\ntoken\nmore\n",
        "# comment\nKEY\nSECRET\n",
        "SECRET\nAKIA0123456789ABCDEF\n",
        "name\nAKIA0123456789ABCDEF\nSECRET\n",
        "SECRET7890123456789012345678901234567890\nKEY45678901234567890\n",
        "name\nKEY45678901234567890\nSECRET7890123456789012345678901234567890\n",
        "KEY:SECRET\nbucket:KEY:SECRET\n",
        "Access key ID,Secret access key\r\nKEY,SECRET\r\n",
        "AWS_SECRET_ACCESS_KEY=SECRET\nAWS_ACCESS_KEY_ID=KEY\n",
        "{\n\"AccessKeyId\":\"KEY\",\n\"SecretAccessKey\":\"SECRET\"}\n",
        "secret: SECRET\nkey: KEY\n",
        "\xff\xfeKEY\nSECRET\n",
        PROFILE,
        "[default]\naws_secret_access_key = SECRET\n",
        "[default]\nKEY\nSECRET\n",
        "[default]\n" PROFILE PROFILE,
        "[default]\n" PROFILE "role_arn = other\n",
        "[first]\n" PROFILE "[second]\n" PROFILE,
    };
    for (size_t i = 0; i < NK_COUNT_OF(files); i++) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct credentials credentials = {0};
        cr_expect_eq(credentials_file_parse(nk_bytes_of_string(files[i]), &credentials, &reason),
                     NK_INVALID, "case %zu", i);
        cr_expect(reason.size > 0 && !reason.truncated && strstr(memory, "SECRET") == NULL, "%s",
                  memory);
    }
}
