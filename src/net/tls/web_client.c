/* Configures TLS clients that verify servers by certificate authority and name (RFC 9525). */
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

#include "base/assert.h"
#include "net/tls/internal.h"

static const char no_password[] = ""; /* Otherwise OpenSSL asks for one on the terminal. */

static enum err fail_to_load(const char *option, struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_INVALID, "cannot load %s: %s", option, tls_pop_error());
}

static BIO *open_pem(struct bytes pem)
{
    BIO *input = BIO_new_mem_buf(pem.data, (int)pem.size);
    ASSERT(input != NULL);
    return input;
}

/* Passes each item of a PEM file to add(). Returns false if the file is malformed, has no certificate,
 * or add() fails. */
static bool load_items(SSL_CTX *context, struct bytes pem,
                       bool (*add)(SSL_CTX *context, const X509_INFO *item))
{
    BIO *input = open_pem(pem);
    STACK_OF(X509_INFO) *items =
        PEM_X509_INFO_read_bio(input, NULL, NULL, (void *)(uintptr_t)no_password);
    BIO_free(input);
    bool is_added = true, has_certificate = false;
    for (int i = 0; is_added && i < sk_X509_INFO_num(items); i++) {
        const X509_INFO *item = sk_X509_INFO_value(items, i);
        has_certificate |= item->x509 != NULL;
        is_added = add(context, item);
    }
    if (items != NULL && !has_certificate) { /* OpenSSL has queued no error for this case. */
        ERR_raise(ERR_LIB_X509, X509_R_NO_CERTIFICATE_FOUND);
    }
    sk_X509_INFO_pop_free(items, X509_INFO_free);
    return is_added && has_certificate;
}

static bool add_authority(SSL_CTX *context, const X509_INFO *item)
{
    return item->x509 == NULL ||
           X509_STORE_add_cert(SSL_CTX_get_cert_store(context), item->x509) == 1;
}

/* The first certificate is the client's own, and the others are its chain. */
static bool add_to_identity(SSL_CTX *context, const X509_INFO *item)
{
    if (item->x509 == NULL) {
        return true;
    }
    if (SSL_CTX_get0_certificate(context) == NULL) {
        return SSL_CTX_use_certificate(context, item->x509) == 1;
    }
    return SSL_CTX_add1_chain_cert(context, item->x509) == 1;
}

static enum err load_authorities(SSL_CTX *context, struct bytes ca_pem, struct errmsg *errmsg)
{
    if (ca_pem.size > 0) {
        return load_items(context, ca_pem, add_authority) ? ERR_OK
                                                          : fail_to_load("ca_file", errmsg);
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

static enum err load_identity(SSL_CTX *context, const struct socket_tls *o, struct errmsg *errmsg)
{
    if (!load_items(context, o->cert_pem, add_to_identity)) {
        return fail_to_load("cert_file", errmsg);
    }
    BIO *input = open_pem(o->key_pem);
    EVP_PKEY *key = PEM_read_bio_PrivateKey(input, NULL, NULL, (void *)(uintptr_t)no_password);
    BIO_free(input);
    const bool is_loaded = key != NULL && SSL_CTX_use_PrivateKey(context, key) == 1 &&
                           SSL_CTX_check_private_key(context) == 1;
    EVP_PKEY_free(key);
    return is_loaded ? ERR_OK : fail_to_load("key_file", errmsg);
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
        e = load_identity(context, o, errmsg);
    }
    return e;
}
