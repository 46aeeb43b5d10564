/* Wire format of an exit proof, which a guardian sends as a single frame on a new connection. There
 * is no reply. The proof needs no handshake or TLS, because the exited process had already
 * advertised a hash of the secret.
 *
 *   "MK-DEAD1"   8 bytes
 *   member ID    8 bytes, little-endian
 *   secret      16 bytes */
#ifndef MK_WIRE_EXIT_PROOF_H
#define MK_WIRE_EXIT_PROOF_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

enum { EXIT_PROOF_BYTES = 32, EXIT_PROOF_SECRET_BYTES = 16 };

struct exit_proof {
    uint64_t id; /* Member whose process exited. */
    uint8_t secret[EXIT_PROOF_SECRET_BYTES];
};

void exit_proof_encode(const struct exit_proof *proof, uint8_t out[EXIT_PROOF_BYTES]);
/* Returns false if the frame is not an exit proof. */
bool exit_proof_decode(struct bytes frame, struct exit_proof *out);

/* Computes the SHA-256 hash that was advertised for a secret. A forged secret matches no
 * process. */
void exit_proof_hash_secret(const uint8_t secret[EXIT_PROOF_SECRET_BYTES], uint8_t out[32]);

#endif
