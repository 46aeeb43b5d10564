/* Private TLS definitions that use OpenSSL types. */
#ifndef MK_NET_TLS_INTERNAL_H
#define MK_NET_TLS_INTERNAL_H

#include <event2/bufferevent.h>
#include <event2/bufferevent_ssl.h>
#include <openssl/bio.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>
#include <openssl/pem.h>
#include <openssl/ssl.h>
#include <openssl/x509.h>
#include <openssl/x509v3.h>

#include "net/tls/key.h"
#include "port/sockets.h"

struct tls_key {
    EVP_PKEY *pair;
    X509 *ca;
    X509 *certificate;
    uint8_t hash[TLS_HASH_BYTES];
};

/* Installs the key and its certificates in a context. */
bool tls_key_use(const struct tls_key *k, SSL_CTX *context);
/* Hashes a certificate's public key. */
bool tls_hash_certificate_key(X509 *certificate, uint8_t out[TLS_HASH_BYTES]);
/* See tls_new_web_client(). */
enum err tls_configure_web_client(SSL_CTX *context, const struct socket_tls *options,
                                  struct errmsg *errmsg);
/* Returns the calling thread's oldest OpenSSL error as a static string and clears the error queue.
 * Call it after every failure; otherwise the next failure reports a stale error. */
const char *tls_pop_error(void);
/* Ends a connection whose peer requests too many key updates. OpenSSL processes them inside one
 * SSL_read() call for as long as they keep arriving, which would block the loop. */
void tls_limit_key_updates(SSL_CTX *context);

#endif
