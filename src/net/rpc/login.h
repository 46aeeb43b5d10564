/* Proof that a client holds a token, valid for one TLS session only.
 *
 * A token pins the keys of the members that existed when it was issued, so a client can still
 * connect to a removed member. That host has a copy of the user table, which rules out symmetric
 * schemes: with SCRAM, the stored verifier and one observed exchange suffice to impersonate the
 * user (RFC 5802, section 9). The client therefore signs, and the cluster stores a public key:
 *
 *     private key = HMAC-SHA256(key = "moonkeeper login key", token secret), as an Ed25519 seed
 *     signature   = Ed25519(private key, tls_stream_binding())
 *
 * The same key signs client certificates. A certificate is longer than a binding, so neither
 * signature can be used in place of the other.
 */
#ifndef MK_NET_RPC_LOGIN_H
#define MK_NET_RPC_LOGIN_H

#include "base/bytes.h"
#include "base/err.h"
#include "net/tls/client_certificate.h"
#include "net/tls/tls.h"

enum { LOGIN_KEY_BYTES = 32, LOGIN_SIGNATURE_BYTES = 64 };

struct login_proof {
    uint8_t key[LOGIN_KEY_BYTES];
    uint8_t signature[LOGIN_SIGNATURE_BYTES];
};

/* Derives the public key from the secret part of a token. Errors: IO. */
enum err login_public_key(struct bytes secret, uint8_t out[LOGIN_KEY_BYTES], struct errmsg *errmsg);
/* Appends [public key, signature] for an established session. Errors: IO. */
enum err login_write_proof(const struct tls_stream *session, struct bytes secret,
                           struct buffer *out, struct errmsg *errmsg);
/* Decodes [public key, signature]. Returns false if it is malformed. */
bool login_read_proof(struct bytes encoded, struct login_proof *out);
/* Returns true if the holder of proof->key created the proof for this session. */
bool login_verify(const struct tls_stream *session, const struct login_proof *proof);
/* Creates a key and a client certificate that is valid as long as the token. The caller must close
 * out even on failure. Errors: IO. */
enum err login_issue_certificate(struct bytes secret,
                                 const struct client_certificate_request *request,
                                 struct client_certificate_files *out, struct errmsg *errmsg);

#endif
