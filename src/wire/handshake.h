/* Frames that open a peer connection. net/README.md describes authentication.
 *
 *     proof   ["moonkeeper", version, "proof", HMAC]
 *     hello   ["moonkeeper", version, <self>]
 *     reply   ["moonkeeper", version, verdict, message, <self>]
 *     <self>   cluster_id, cluster, node_id, node, bootstrap_hash, incarnation, last term and index
 *
 * Proofs are exchanged only over TLS, when the dialer has a bootstrap secret. The dialer then sends
 * a hello. The verdict in the reply is "ok" or an error name; the message explains an error. In a
 * rejection <self> is empty, except that a peer of the same cluster receives node_id.
 *
 * A node without a cluster (cluster_id 0) replies "no_cluster" and identifies itself. If it is a
 * member, the dialer sends the join data (node/membership/bootstrap.h) and receives a second reply. */
#ifndef MK_WIRE_HANDSHAKE_H
#define MK_WIRE_HANDSHAKE_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "raft/raft.h"

enum {
    HANDSHAKE_VERSION = 4,
    HANDSHAKE_BYTES_MAX = 1024,            /* Frame size limit during the handshake. */
    HANDSHAKE_BOOTSTRAP_BYTES_MAX = 32768, /* Limit for the bootstrap frame. */
    HANDSHAKE_NAME_MAX = 63,
    HANDSHAKE_KEY_BYTES = 32,
    HANDSHAKE_PROOF_BYTES = 32,
    HANDSHAKE_MESSAGE_MAX = 255,
};

struct handshake {
    uint64_t cluster_id; /* 0 before the node joins a cluster. */
    char cluster[HANDSHAKE_NAME_MAX + 1];
    raft_id node_id;
    char node[HANDSHAKE_NAME_MAX + 1];
    uint64_t bootstrap_hash;             /* Hash of the initial members. */
    struct raft_incarnation incarnation; /* SHA-256 of the process's secret. */
    struct raft_pos last;                /* Last log entry. */
    /* Public key hash from TLS, or zeros without TLS. Not transmitted. */
    uint8_t key[HANDSHAKE_KEY_BYTES];
};

struct handshake_reply {
    enum err verdict; /* ERR_OK: accepted */
    char message[HANDSHAKE_MESSAGE_MAX + 1];
    struct handshake self; /* Identity of the responder. */
};

/* Checks the protocol version of a proof, hello or reply. Accepts any other frame.
 * Errors: VERSION, with a message that is meaningful on both nodes. */
enum err handshake_check_version(struct bytes frame, struct errmsg *errmsg);

void handshake_proof_encode(const uint8_t proof[HANDSHAKE_PROOF_BYTES], struct buffer *out);
/* Errors: VERSION, TRUNCATED, INVALID, TOO_LARGE. */
enum err handshake_proof_decode(struct bytes frame, uint8_t out[HANDSHAKE_PROOF_BYTES]);

void handshake_encode(const struct handshake *h, struct buffer *out);
/* Errors: VERSION, TRUNCATED, INVALID, TOO_LARGE. */
enum err handshake_decode(struct bytes frame, struct handshake *out);

void handshake_reply_encode(const struct handshake_reply *reply, struct buffer *out);
/* Decodes a reply. An unknown verdict becomes ERR_INVALID. Errors: see handshake_decode(). */
enum err handshake_reply_decode(struct bytes frame, struct handshake_reply *out);

#endif
