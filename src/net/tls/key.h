/* A node's key pair. Peers and the CLI identify a node only by the SHA-256 of its
 * SubjectPublicKeyInfo.
 *
 * For HTTPS clients, non-expiring certificates are generated from this key at startup: a default
 * leaf, and a CA for `curl --cacert` that is limited to the node's DNS names.
 *
 * A client rejects a leaf if its copy of the CA forbids any of the leaf's names, even a name that
 * the client does not use. The DNS names of the default leaf must therefore never change. Each
 * later name gets a separate leaf, which only the clients that ask for that name (SNI) receive. */
#ifndef MK_NET_TLS_KEY_H
#define MK_NET_TLS_KEY_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

enum {
    TLS_HASH_BYTES = 32,
    TLS_HASH_TEXT_MAX = 2 * TLS_HASH_BYTES + 1, /* 64 lowercase hex digits */
};

struct tls_key;

/* Generates a private key in PEM format. Errors: IO. */
enum err tls_key_generate(struct buffer *pem, struct errmsg *errmsg);
/* Loads a key and creates its certificates for the space-separated hosts, skipping invalid names.
 * Errors: IO; CORRUPT if pem is not a private key. */
enum err tls_key_open(struct bytes pem, const char *hosts, struct tls_key **out,
                      struct errmsg *errmsg);
/* Creates a leaf for each of the space-separated DNS names that has none, and extends the CA to
 * them. Call it at most once, before the key is used. Errors: IO. */
enum err tls_key_add_names(struct tls_key *k, const char *names, struct errmsg *errmsg);
/* Accepts NULL. */
void tls_key_free(struct tls_key *k);
const uint8_t *tls_key_hash(const struct tls_key *k);

const char *tls_hash_text(const uint8_t hash[TLS_HASH_BYTES], char out[TLS_HASH_TEXT_MAX]);

/* A set of trusted key hashes. Zero-initialize before use. */
struct tls_hashes {
    struct buffer all; /* concatenated hashes */
};

/* Adds a comma-separated list of hashes. Errors: INVALID. */
enum err tls_hashes_add(struct tls_hashes *h, const char *text, struct errmsg *errmsg);
bool tls_hashes_contain(const struct tls_hashes *h, const uint8_t hash[TLS_HASH_BYTES]);
void tls_hashes_close(struct tls_hashes *h);

#endif
