/* Wire format of an exit proof, which a guardian sends as a single frame on a new connection. There
 * is no reply. The proof needs no handshake or TLS, because the exited process had already
 * advertised a hash of the secret.
 *
 *   "MK-DEAD1"   8 bytes
 *   member ID    8 bytes, little-endian
 *   secret      16 bytes
 *
 * The secret also states how long the process's delegated leases remain valid, in a form that an
 * attacker on the network cannot reduce. It is an element of a hash chain whose first element means
 * "no delegated time" and whose last element identifies the process. Each step adds
 * EXIT_PROOF_STEP_US. The last byte of an element is its distance from the end of the chain. */
#ifndef MK_WIRE_EXIT_PROOF_H
#define MK_WIRE_EXIT_PROOF_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

enum { EXIT_PROOF_BYTES = 32, EXIT_PROOF_SECRET_BYTES = 16 };

enum { EXIT_PROOF_STEP_US = 40000, EXIT_PROOF_DELEGATED_MAX_US = 5000000 };

struct exit_proof {
    uint64_t id; /* Member whose process exited. */
    uint8_t secret[EXIT_PROOF_SECRET_BYTES];
};

void exit_proof_encode(const struct exit_proof *proof, uint8_t out[EXIT_PROOF_BYTES]);
/* Returns false if the frame is not an exit proof. */
bool exit_proof_decode(struct bytes frame, struct exit_proof *out);

/* Uses a random seed to derive the secret that encodes a duration of at least delegated_us. The
 * secret for EXIT_PROOF_DELEGATED_MAX_US is the last one, whose SHA-256 is the process's
 * incarnation. */
void exit_proof_derive_secret(const uint8_t seed[EXIT_PROOF_SECRET_BYTES], uint64_t delegated_us,
                              uint8_t out[EXIT_PROOF_SECRET_BYTES]);
/* Computes the incarnation that a revealed secret belongs to, and returns the delegated time
 * encoded in the secret. A forged secret yields an incarnation that matches no process. */
uint64_t exit_proof_resolve_secret(const uint8_t secret[EXIT_PROOF_SECRET_BYTES],
                                   uint8_t incarnation[32]);

#endif
