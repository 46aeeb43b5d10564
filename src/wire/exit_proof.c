#include "wire/exit_proof.h"

#include <endian.h>
#include <sha2.h>
#include <string.h>

#include "base/min.h"

static const char magic[8] = {'M', 'K', '-', 'D', 'E', 'A', 'D', '1'};

enum { ID_OFFSET = sizeof magic, SECRET_OFFSET = ID_OFFSET + sizeof(uint64_t) };

void exit_proof_encode(const struct exit_proof *proof, uint8_t out[EXIT_PROOF_BYTES])
{
    uint64_t id = htole64(proof->id);
    memcpy(out, magic, sizeof magic);
    memcpy(out + ID_OFFSET, &id, sizeof id);
    memcpy(out + SECRET_OFFSET, proof->secret, sizeof proof->secret);
}

bool exit_proof_decode(struct bytes frame, struct exit_proof *out)
{
    if (frame.size != EXIT_PROOF_BYTES || memcmp(frame.data, magic, sizeof magic) != 0) {
        return false;
    }
    memcpy(&out->id, frame.data + ID_OFFSET, sizeof out->id);
    out->id = le64toh(out->id);
    memcpy(out->secret, frame.data + SECRET_OFFSET, sizeof out->secret);
    return true;
}

/* ---- hash chain ---- */

enum {
    CHAIN_STEPS = EXIT_PROOF_DELEGATED_MAX_US / EXIT_PROOF_STEP_US,
    DISTANCE_OFFSET = EXIT_PROOF_SECRET_BYTES - 1,
};

static void hash_secret(const uint8_t *secret, uint8_t out[SHA256_DIGEST_LENGTH])
{
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, secret, EXIT_PROOF_SECRET_BYTES);
    SHA256Final(out, &sha);
}

static void advance_secret(uint8_t *secret, uint64_t steps)
{
    for (uint64_t i = 0; i < steps; i++) {
        uint8_t hash[SHA256_DIGEST_LENGTH];
        hash_secret(secret, hash);
        memcpy(secret, hash, DISTANCE_OFFSET);
        secret[DISTANCE_OFFSET]--;
    }
}

void exit_proof_derive_secret(const uint8_t seed[EXIT_PROOF_SECRET_BYTES], uint64_t delegated_us,
                              uint8_t out[EXIT_PROOF_SECRET_BYTES])
{
    uint64_t steps = (delegated_us + EXIT_PROOF_STEP_US - 1) / EXIT_PROOF_STEP_US;
    memcpy(out, seed, DISTANCE_OFFSET);
    out[DISTANCE_OFFSET] = CHAIN_STEPS;
    advance_secret(out, min_u64(steps, CHAIN_STEPS));
}

uint64_t exit_proof_resolve_secret(const uint8_t secret[EXIT_PROOF_SECRET_BYTES],
                                   uint8_t incarnation[32])
{
    uint64_t distance = min_u64(secret[DISTANCE_OFFSET], CHAIN_STEPS);
    uint8_t last[EXIT_PROOF_SECRET_BYTES];
    memcpy(last, secret, sizeof last);
    advance_secret(last, distance);
    hash_secret(last, incarnation);
    return (CHAIN_STEPS - distance) * EXIT_PROOF_STEP_US;
}
