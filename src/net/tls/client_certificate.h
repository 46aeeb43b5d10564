/* Client certificates for the HTTP port. The common name is the user name. There are two issuers:
 *
 * - A CA that the node's configuration names.
 * - The user's token. Its login key (net/rpc/login.h) signs the certificate, and the public half of
 *   that key is the authority key identifier. Every node already knows the login keys, so no CA key
 *   has to be stored or distributed, and the certificate is revoked together with the token. The
 *   subject's key is a separate P-256 key, because many TLS clients cannot sign with Ed25519. */
#ifndef MK_NET_TLS_CLIENT_CERTIFICATE_H
#define MK_NET_TLS_CLIENT_CERTIFICATE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

enum { TLS_USER_NAME_MAX = 64, TLS_ISSUER_KEY_BYTES = 32 };

/* The result of verifying the certificate of a client that has completed its handshake. */
struct client_certificate {
    /* Static text that explains why the certificate is invalid, or NULL. The other fields are
     * valid only if it is NULL. */
    const char *problem;
    char name[TLS_USER_NAME_MAX + 1];
    /* If true, the certificate proves nothing until the caller has checked that issuer_key is a
     * login key of the named user. */
    bool is_from_token;
    uint8_t issuer_key[TLS_ISSUER_KEY_BYTES];
    int64_t expires_ms; /* Unix time of the earliest expiration in the chain */
    int64_t renew_ms;   /* Unix time from which an expiration in the chain is imminent */
};

/* A certificate to issue. */
struct client_certificate_request {
    const char *name;
    int64_t expires_ms; /* Unix time; 0: never */
};

/* PEM text. Close it with client_certificate_files_close(), which erases the key. */
struct client_certificate_files {
    struct buffer certificate, key;
};
void client_certificate_files_close(struct client_certificate_files *files);

#endif
