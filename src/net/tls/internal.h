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

#include "net/tls/client_certificate.h"
#include "net/tls/key.h"
#include "port/sockets.h"

enum { TLS_CHAIN_LENGTH_MAX = 5 };

struct tls_key {
    EVP_PKEY *pair;
    X509 *ca;
    X509 *certificate; /* the default leaf */
    char *hosts;       /* names and addresses in the default leaf */
    STACK_OF(X509) * added_leaves;
    uint8_t hash[TLS_HASH_BYTES];
};

/* Generates a P-256 key pair and appends its private key to pem. Returns NULL on failure. */
EVP_PKEY *tls_generate_pair(struct buffer *pem);
/* Creates an unsigned certificate that has a random serial number, has no issuer and never
 * expires. Returns NULL on failure. */
X509 *tls_new_certificate(EVP_PKEY *pair, const char *common_name);
bool tls_add_common_name(X509_NAME *name, const char *text);
/* Adds an extension whose value has the syntax of x509v3_config(5). */
bool tls_add_extension(X509 *certificate, X509 *issuer, int kind, const char *value);
/* Appends a certificate in PEM format. */
bool tls_write_certificate(const X509 *certificate, struct buffer *pem);

/* Returns all certificates of a PEM text, and at least one. The caller frees them. `name` identifies
 * the text in an error. Errors: INVALID. */
enum err tls_parse_certificates(struct bytes pem, const char *name, STACK_OF(X509) * *out,
                                struct errmsg *errmsg);
/* Likewise for a private key, which must have no passphrase. */
enum err tls_parse_private_key(struct bytes pem, const char *name, EVP_PKEY **out,
                               struct errmsg *errmsg);

/* The PEM texts of a certificate, followed by its chain, and of its private key. */
struct tls_identity {
    struct bytes chain, key;
    const char *chain_name, *key_name;
};
/* Installs both in a context if they belong together. Errors: INVALID. */
enum err tls_use_identity(SSL_CTX *context, const struct tls_identity *identity,
                          struct errmsg *errmsg);

/* Installs the key and its certificates in a context. */
bool tls_key_use(const struct tls_key *k, SSL_CTX *context);
/* Returns a leaf that is valid for a DNS name, preferably the default leaf, or NULL. */
X509 *tls_key_find_leaf(const struct tls_key *k, const char *name);
/* Hashes a certificate's public key. */
bool tls_hash_certificate_key(X509 *certificate, uint8_t out[TLS_HASH_BYTES]);
/* See tls_new_web_client(). If authorities is not NULL, the context shares them. */
enum err tls_configure_web_client(SSL_CTX *context, const struct socket_tls *options,
                                  X509_STORE *authorities, struct errmsg *errmsg);
/* Returns the calling thread's oldest OpenSSL error as a static string and clears the error queue.
 * Call it after every failure; otherwise the next failure reports a stale error. */
const char *tls_pop_error(void);
/* Ends a connection whose peer sends too many key updates or session tickets. OpenSSL processes them inside one
 * SSL_read() call for as long as they keep arriving, which would block the loop. */
void tls_limit_key_updates(SSL_CTX *context);
/* Asks OpenSSL to accept any peer certificate within the limits of screen.c. The caller must then
 * check it. The handshake still proves possession of the key. */
void tls_defer_verification(SSL_CTX *context);
/* The message callback that tls_defer_verification() installs. */
void tls_screen_message(int is_written, int version, int type, const void *data, size_t size,
                        SSL *ssl, void *ctx);

/* Returns the Unix time from which a certificate's expiration is imminent. The notice depends on its
 * lifetime, so that short-lived certificates that are renewed in time cause no warning. */
int64_t tls_renewal_ms(const X509 *certificate);
/* Returns the issuer name of certificates from tokens, which the caller frees, or NULL on failure. */
X509_NAME *client_certificate_token_issuer(void);
/* Verifies the peer's certificate. authorities may be NULL. Returns false if there is no certificate. */
bool client_certificate_verify(const SSL *ssl, X509_STORE *authorities,
                               struct client_certificate *out);
/* Creates a key and a certificate that an Ed25519 login key signs. The caller must close out even
 * on failure. Errors: IO. */
enum err client_certificate_issue(EVP_PKEY *issuer,
                                  const struct client_certificate_request *request,
                                  struct client_certificate_files *out, struct errmsg *errmsg);

#endif
