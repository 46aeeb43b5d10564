/* Verifies the behavior of the linked OpenSSL library on which screen.c and memory.c depend. */
#include "base/assert.h"
#include "net/tls/internal.h"
#include "net/tls/memory.h"
#include "net/tls/tls.h"

/* Runs a handshake in memory, in which the client appends copies of a certificate to its chain.
 * Returns true if the server has parsed the chain. */
static bool parses_chain(SSL_CTX *context, X509 *certificate, int copies)
{
    enum { ROUND_TRIPS = 3 };
    SSL *client = SSL_new(context), *server = SSL_new(context);
    BIO *near, *far;
    ASSERT(client != NULL && server != NULL); /* Allocation failure is fatal. */
    ASSERT(BIO_new_bio_pair(&near, 0, &far, 0) == 1);
    SSL_set_bio(client, near, near);
    SSL_set_bio(server, far, far);
    SSL_set_verify(server, SSL_VERIFY_PEER, NULL);
    for (int i = 0; i < copies; i++) {
        ASSERT(SSL_add1_chain_cert(client, certificate) == 1);
    }
    for (int i = 0; i < ROUND_TRIPS; i++) {
        (void)SSL_connect(client);
        (void)SSL_accept(server);
    }
    bool is_parsed = SSL_get0_peer_certificate(server) != NULL;
    SSL_free(client);
    SSL_free(server);
    ERR_clear_error();
    return is_parsed;
}

enum err tls_self_test(const struct tls_key *key, struct tls_defects *out, struct errmsg *errmsg)
{
    /* Creating a context allocates, so this stays 0 only if nothing is counted. */
    int64_t bytes = 0;
    tls_memory_count(&bytes);
    SSL_CTX *context = SSL_CTX_new(TLS_method());
    tls_memory_count(NULL);
    ASSERT(context != NULL);
    tls_defer_verification(context);
    const bool works = tls_key_use(key, context) && parses_chain(context, key->ca, 0);
    /* Together with the key's own certificates, the copies exceed the limit of screen.c. */
    const bool parses_long_chain = works && parses_chain(context, key->ca, TLS_CHAIN_LENGTH_MAX);
    *out = (struct tls_defects){.lacks_memory_count = bytes == 0,
                                .lacks_screening = parses_long_chain};
    SSL_CTX_free(context);
    const char *library = OpenSSL_version(OPENSSL_VERSION);
    if (!works) {
        return err_format(errmsg, ERR_VERSION,
                          "cannot use %s: a handshake with the node's key fails. Install another "
                          "build of OpenSSL",
                          library);
    }
    if (out->lacks_screening) {
        err_format(&out->cause, ERR_VERSION,
                   "%s parses certificates that the node has rejected, so the HTTP port accepts no "
                   "client certificates",
                   library);
    } else if (out->lacks_memory_count) {
        err_format(&out->cause, ERR_VERSION,
                   "the memory of %s cannot be measured, so fewer clients can connect at once",
                   library);
    }
    return ERR_OK;
}
