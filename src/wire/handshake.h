/* Frames that open a peer connection. net/README.md describes authentication.
 *
 *     proof   ["moonkeeper", version, "proof", HMAC]
 *     hello   ["moonkeeper", version, <self>]
 *     answer  ["moonkeeper", version, verdict, sentence, <self>]
 *     <self>   cluster_id, cluster, node_id, node, founders, incarnation, last term, last index
 *
 * Proofs are exchanged only over TLS, when the dialer has a bootstrap secret. The dialer then sends
 * a hello. The verdict in the answer is "ok" or an error name; the sentence explains an error. In a
 * rejection <self> is empty, except that a peer of the same cluster receives node_id.
 *
 * A node without a cluster (cluster_id 0) answers "no_cluster" and identifies itself. If it is a
 * member, the dialer sends the join data (node/founding.h) and receives a second answer. */
#ifndef MK_WIRE_HANDSHAKE_H
#define MK_WIRE_HANDSHAKE_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "raft/raft.h"

enum {
    HANDSHAKE_VERSION = 3,
    HANDSHAKE_BYTES_MAX = 1024, /* a frame before the handshake is done is never larger, but for */
    HANDSHAKE_FOUNDING_BYTES_MAX = 32768, /* what a node is told that is in no cluster yet */
    HANDSHAKE_NAME_MAX = 63,
    HANDSHAKE_KEY_BYTES = 32,
    HANDSHAKE_PROOF_BYTES = 32,
    HANDSHAKE_SENTENCE_MAX = 255,
};

struct handshake {
    uint64_t cluster_id; /* 0: it is in no cluster yet */
    char cluster[HANDSHAKE_NAME_MAX + 1];
    raft_id node_id;
    char node[HANDSHAKE_NAME_MAX + 1];
    uint64_t founders; /* of a node without a cluster: whom it is to found one with, as a hash */
    struct raft_incarnation incarnation; /* SHA-256 of the process's 128 bits */
    struct raft_pos last;                /* of its log */
    /* Not told, but proved by TLS: the hash of its public key. Zeros in plain. */
    uint8_t key[HANDSHAKE_KEY_BYTES];
};

struct handshake_answer {
    enum err verdict; /* ERR_OK: accepted */
    char sentence[HANDSHAKE_SENTENCE_MAX + 1];
    struct handshake self; /* who answers */
};

void handshake_proof_encode(const uint8_t proof[HANDSHAKE_PROOF_BYTES], struct buffer *out);
/* Errors: VERSION, TRUNCATED, INVALID, TOO_LARGE. */
enum err handshake_proof_decode(struct bytes frame, uint8_t out[HANDSHAKE_PROOF_BYTES]);

void handshake_encode(const struct handshake *h, struct buffer *out);
/* Errors: VERSION, it speaks another version; TRUNCATED, INVALID, TOO_LARGE. */
enum err handshake_decode(struct bytes frame, struct handshake *out);

void handshake_answer_encode(const struct handshake_answer *a, struct buffer *out);
/* An unknown verdict reads as ERR_INVALID, with its sentence. Errors: as above. */
enum err handshake_answer_decode(struct bytes frame, struct handshake_answer *out);

#endif
