#include "net/tls_client.h"

#include <stdbool.h>
#include <stdlib.h>

#include <arpa/inet.h>

#include "base/alloc.h"
#include "net/tls_internal.h"

struct tls_client {
    SSL_CTX *context;
};

/* Keep the reason why a certificate is refused: evhttp resets the stream before it reports the
 * failure. */
static int on_verified(int fine, X509_STORE_CTX *verification)
{
    SSL *ssl = X509_STORE_CTX_get_ex_data(verification, SSL_get_ex_data_X509_STORE_CTX_idx());
    long *trouble = SSL_get_ex_data(ssl, 0);
    if (fine == 0) {
        *trouble = X509_STORE_CTX_get_error(verification);
    }
    return fine;
}

enum err tls_client_new(struct tls_client **out, struct why *why)
{
    struct tls_client *t = NEW(struct tls_client);
    t->context = SSL_CTX_new(TLS_client_method());
    if (t->context == NULL ||
        SSL_CTX_ctrl(t->context, SSL_CTRL_SET_MIN_PROTO_VERSION, TLS1_2_VERSION, NULL) != 1 ||
        SSL_CTX_set_default_verify_paths(t->context) != 1) {
        tls_client_free(t);
        return err_why(why, ERR_IO,
                       "https: OpenSSL cannot be set up with the certificates of this system");
    }
    SSL_CTX_set_verify(t->context, SSL_VERIFY_PEER, on_verified);
    *out = t;
    return ERR_OK;
}

void tls_client_free(struct tls_client *t)
{
    if (t == NULL) {
        return;
    }
    if (t->context != NULL) {
        SSL_CTX_free(t->context);
    }
    free(t);
}

/* A certificate names hosts, or addresses: they are told apart. */
static bool set_name(SSL *ssl, const char *host)
{
    struct in6_addr number;
    if (inet_pton(AF_INET, host, &number) == 1 || inet_pton(AF_INET6, host, &number) == 1) {
        return X509_VERIFY_PARAM_set1_ip_asc(SSL_get0_param(ssl), host) == 1;
    }
    return SSL_set1_host(ssl, host) == 1 &&
           SSL_ctrl(ssl, SSL_CTRL_SET_TLSEXT_HOSTNAME, TLSEXT_NAMETYPE_host_name,
                    (void *)(uintptr_t)host) == 1;
}

struct bufferevent *tls_client_stream(struct tls_client *t, struct event_base *base,
                                      const char *host, long *trouble)
{
    SSL *ssl = SSL_new(t->context);
    *trouble = X509_V_OK;
    if (ssl == NULL || !set_name(ssl, host) || SSL_set_ex_data(ssl, 0, trouble) != 1) {
        SSL_free(ssl);
        return NULL;
    }
    return bufferevent_openssl_socket_new(base, -1, ssl, BUFFEREVENT_SSL_CONNECTING,
                                          BEV_OPT_CLOSE_ON_FREE);
}

const char *tls_client_trouble(long trouble)
{
    return trouble != X509_V_OK ? X509_verify_cert_error_string(trouble) : NULL;
}
