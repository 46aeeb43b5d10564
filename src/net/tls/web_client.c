/* Configures TLS clients that verify servers by certificate authority and name (RFC 9525). */
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

#include "base/assert.h"
#include "net/tls/internal.h"

static enum err add_authorities(SSL_CTX *context, struct bytes ca_pem, struct errmsg *errmsg)
{
    STACK_OF(X509) *certificates = NULL;
    const enum err e = tls_parse_certificates(ca_pem, "ca_file", &certificates, errmsg);
    for (int i = 0; i < sk_X509_num(certificates); i++) {
        X509 *authority = sk_X509_value(certificates, i);
        ASSERT(X509_STORE_add_cert(SSL_CTX_get_cert_store(context), authority) == 1);
    }
    sk_X509_pop_free(certificates, X509_free);
    return e;
}

static enum err load_authorities(SSL_CTX *context, struct bytes ca_pem, struct errmsg *errmsg)
{
    if (ca_pem.size > 0) {
        return add_authorities(context, ca_pem, errmsg);
    }
    /* OpenSSL silently ignores a bundle that it cannot open. The caller keeps the context, so a
     * temporary lack of descriptors would leave it without authorities permanently. Check first
     * that a descriptor is available. */
    int probe = open("/", O_PATH | O_CLOEXEC);
    if (probe < 0) {
        return err_format(errmsg, ERR_BUSY, "cannot load the system's certificate authorities: %s",
                          strerror(errno));
    }
    close(probe);
    if (SSL_CTX_set_default_verify_paths(context) != 1) {
        return err_format(errmsg, ERR_IO, "cannot load the system's certificate authorities: %s",
                          tls_pop_error());
    }
    return ERR_OK;
}

enum err tls_configure_web_client(SSL_CTX *context, const struct socket_tls *o,
                                  X509_STORE *authorities, struct errmsg *errmsg)
{
    tls_limit_key_updates(context);
    SSL_CTX_set_options(context, SSL_OP_NO_RENEGOTIATION);
    SSL_CTX_set_min_proto_version(context, TLS1_2_VERSION);
    SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_verify(context, o->skips_verification ? SSL_VERIFY_NONE : SSL_VERIFY_PEER, NULL);
    enum err e = ERR_OK;
    if (authorities != NULL) {
        SSL_CTX_set1_cert_store(context, authorities);
    } else if (!o->skips_verification) {
        e = load_authorities(context, o->ca_pem, errmsg);
    }
    if (e == ERR_OK && o->cert_pem.size > 0) {
        const struct tls_identity identity = {.chain = o->cert_pem,
                                              .key = o->key_pem,
                                              .chain_name = "cert_file",
                                              .key_name = "key_file"};
        e = tls_use_identity(context, &identity, errmsg);
    }
    return e;
}
