/* Peer authentication, shared by inbound and outbound links. See "Peer authentication" in
 * README.md. */
#include "net/peer/links_internal.h"

#include <string.h>

#include <openssl/crypto.h>

/* Includes the TLS handshake, whose certificate lists every address of the host. */
enum { UNAUTHENTICATED_BYTES_MAX = 16 * 1024 };

void link_auth_start_tls(const struct links *l, struct stream *s, enum tls_role role)
{
    s->tls = tls_stream_new(l->options.tls, s->fd, role);
    tls_stream_limit_input(s->tls, UNAUTHENTICATED_BYTES_MAX);
}

enum err link_auth_check_key(const struct links *l, const struct stream *s, uint64_t member)
{
    uint8_t key[HANDSHAKE_KEY_BYTES];
    if (s->tls == NULL || !tls_stream_key(s->tls, key)) {
        return ERR_DENIED;
    }
    return l->callbacks.check_key(l->callbacks.ctx, member, key);
}

bool link_auth_has_secret(const struct links *l)
{
    int64_t until_ms = l->options.secret_until_ms;
    return l->options.secret != NULL && (until_ms == 0 || clock_wall_ms(&l->clock) < until_ms);
}

/* Returns false if there is no valid secret or the computation fails. The proof covers the TLS
 * session and the sender's side, so it cannot be relayed or reflected. */
static bool compute_proof(const struct links *l, const struct stream *s, enum link_side sender,
                          uint8_t out[HANDSHAKE_PROOF_BYTES])
{
    const char *label = sender == LINK_DIALER ? "peer dialer" : "peer acceptor";
    return link_auth_has_secret(l) &&
           tls_stream_prove(s->tls, l->options.secret, bytes_of_string(label), out);
}

void link_auth_queue_proof(const struct links *l, const struct stream *s, enum link_side sender,
                           struct frame_queue *queue)
{
    uint8_t proof[HANDSHAKE_PROOF_BYTES] = {0};
    struct buffer encoded = {0};
    (void)compute_proof(l, s, sender, proof);
    handshake_proof_encode(proof, &encoded);
    frame_queue_push_copy(queue, buffer_bytes(&encoded));
    buffer_close(&encoded);
}

enum link_proof link_auth_check_proof(const struct links *l, const struct stream *s,
                                      enum link_side sender, struct bytes frame)
{
    uint8_t received[HANDSHAKE_PROOF_BYTES], expected[HANDSHAKE_PROOF_BYTES];
    if (handshake_proof_decode(frame, received) != ERR_OK) {
        return LINK_PROOF_ABSENT;
    }
    bool valid = compute_proof(l, s, sender, expected) &&
                 CRYPTO_memcmp(received, expected, sizeof expected) == 0;
    return valid ? LINK_PROOF_VALID : LINK_PROOF_INVALID;
}

void link_auth_copy_key(const struct stream *s, struct handshake *peer)
{
    if (s->tls == NULL || !tls_stream_key(s->tls, peer->key)) {
        memset(peer->key, 0, sizeof peer->key);
    }
}
