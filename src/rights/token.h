/* Tokens: a random secret that stands for a user. The cluster keeps only its hash.
 *
 * People are given one text with all that our tools need elsewhere:
 *
 *     SECRET@HOST:PORT,HOST:PORT,...#KEY,KEY,...
 *
 * with the client addresses of the nodes, and the hashes of their public keys where they have any.
 * Whoever checks a token looks at the secret alone, so the whole text will do as well. */
#ifndef MK_RIGHTS_TOKEN_H
#define MK_RIGHTS_TOKEN_H

#include "base/bytes.h"

enum {
    TOKEN_RANDOM_BYTES = 32,
    TOKEN_SECRET_MAX = 64,
    TOKEN_HASH_BYTES = 32,
    TOKEN_TEXT_MAX = 8192 /* the whole text, of a cluster with as many nodes as there can be */
};

/* "mk_", and 43 letters, digits, '-' and '_'. */
void token_make(const uint8_t random[TOKEN_RANDOM_BYTES], char out[TOKEN_SECRET_MAX]);
/* Returns the secret part of a token, borrowed from text. */
struct bytes token_secret(struct bytes text);
/* SHA-256 of the secret: 256 random bits need nothing slower. */
void token_hash(struct bytes text, uint8_t out[TOKEN_HASH_BYTES]);
/* The addresses, and the keys; empty if there are none. */
struct bytes token_nodes(struct bytes text);
struct bytes token_keys(struct bytes text);

/* The token in the value of an Authorization header: "Bearer TOKEN"; TOKEN alone, as clients of etcd send it; or "Basic ..." with it as the
 * password, which browsers ask for. Appended to out. False: there is none. */
bool token_of_authorization(const char *header, struct buffer *out);

/* In constant time. */
bool token_hash_equal(const uint8_t a[TOKEN_HASH_BYTES], const uint8_t b[TOKEN_HASH_BYTES]);

#endif
