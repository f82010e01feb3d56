/* The functions of files.h that both files.c and stream.c use. */

#include "files.h"

#include <openssl/err.h>

#include "common/base/alloc.h"

const char *tls_take_error(void)
{
    const char *text = ERR_reason_error_string(ERR_peek_error());
    ERR_clear_error();
    return text != NULL ? text : "unknown TLS error";
}

void tls_files_release(struct tls_files *files)
{
    if (files != NULL && atomic_fetch_sub(&files->references, 1) == 1) {
        SSL_CTX_free(files->context);
        sk_X509_pop_free(files->authorities, X509_free);
        BIO_meth_free(files->transport);
        for (size_t i = 0; i < FILE_COUNT; i++) {
            nk_buf_deinit(&files->texts[i]);
        }
        nk_free(files);
    }
}
