/* Fuzzes the decoders for handshake messages, join data and exit proofs. */
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "wire/exit_proof.h"
#include "wire/handshake.h"
#include "wire/membership.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_same(const struct handshake *a, const struct handshake *b)
{
    ASSERT(a->cluster_id == b->cluster_id);
    ASSERT(a->node_id == b->node_id);
    ASSERT(strcmp(a->cluster, b->cluster) == 0);
    ASSERT(strcmp(a->node, b->node) == 0);
    ASSERT(a->bootstrap_hash == b->bootstrap_hash);
}

static void check_hello(struct bytes input)
{
    struct handshake h, decoded;
    if (handshake_decode(input, &h) == ERR_OK) {
        ASSERT(h.node_id != 0);
        struct buffer b = {0};
        handshake_encode(&h, &b);
        ASSERT(b.size <= HANDSHAKE_BYTES_MAX);
        ASSERT(handshake_decode(buffer_bytes(&b), &decoded) == ERR_OK);
        check_same(&h, &decoded);
        buffer_close(&b);
    }
}

static void check_reply(struct bytes input)
{
    struct handshake_reply a, decoded;
    if (handshake_reply_decode(input, &a) == ERR_OK) {
        struct buffer b = {0};
        handshake_reply_encode(&a, &b);
        ASSERT(b.size <= HANDSHAKE_BYTES_MAX);
        ASSERT(handshake_reply_decode(buffer_bytes(&b), &decoded) == ERR_OK);
        ASSERT(a.verdict == decoded.verdict);
        ASSERT(strcmp(a.message, decoded.message) == 0);
        check_same(&a.self, &decoded.self);
        buffer_close(&b);
    }
}

static void check_exit_proof(struct bytes input)
{
    struct exit_proof proof;
    if (exit_proof_decode(input, &proof)) {
        uint8_t again[EXIT_PROOF_BYTES];
        exit_proof_encode(&proof, again);
        ASSERT(bytes_equal(bytes_of(again, sizeof again), input));
    }
}

static void check_join_data(struct bytes input)
{
    struct join_data data;
    if (join_data_decode(input, &data) == ERR_OK) {
        struct roster roster;
        struct buffer again = {0};
        ASSERT(data.cluster_id != 0);
        ASSERT(membership_decode(data.initial_members, &roster.members) == ERR_OK);
        ASSERT(roster_decode(data.roster, &roster) == ERR_OK);
        join_data_encode(&data, &again);
        ASSERT(again.size <= input.size);
        buffer_close(&again);
    }
}

static void check_proof(struct bytes input)
{
    uint8_t proof[HANDSHAKE_PROOF_BYTES];
    if (handshake_proof_decode(input, proof) == ERR_OK) {
        ASSERT(memcmp(proof, input.data + input.size - sizeof proof, sizeof proof) == 0);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    check_join_data(bytes_of(data, size));
    check_proof(bytes_of(data, size));
    check_exit_proof(bytes_of(data, size));
    check_hello(bytes_of(data, size));
    check_reply(bytes_of(data, size));
    return 0;
}
