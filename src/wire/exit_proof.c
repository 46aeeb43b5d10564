#include "wire/exit_proof.h"

#include <endian.h>
#include <sha2.h>
#include <string.h>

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

void exit_proof_hash_secret(const uint8_t secret[EXIT_PROOF_SECRET_BYTES], uint8_t out[32])
{
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, secret, EXIT_PROOF_SECRET_BYTES);
    SHA256Final(out, &sha);
}
