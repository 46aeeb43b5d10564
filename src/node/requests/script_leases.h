/* Early release and remote renewal of the leases that scripts hold. Private to src/node.
 *
 * A script's lease is bound to the hash of a secret, which the guardian reveals once nothing can
 * depend on the lease. That is the incarnation's exit proof or, if the lease has cleanup commands, a
 * separate cleanup proof. Any node that learns the secret proposes the revocation. Secrets arrive
 * unauthenticated, so they have no effect unless their hash is in the replicated state. */
#ifndef MK_NODE_REQUESTS_SCRIPT_LEASES_H
#define MK_NODE_REQUESTS_SCRIPT_LEASES_H

#include "node/node.h"

struct problems;

/* A revealed secret. It is retained because this node may not have applied the grant yet. */
struct release_proof {
    struct node *n;
    char hash[65];     /* SHA-256 in hexadecimal. */
    uint64_t until_us; /* End of the retention period. */
    /* Earliest time to propose again, or UINT64_MAX while a proposal is pending. */
    uint64_t retry_us;
    bool is_verified; /* The secret is known not to be forged. */
};

struct script_leases {
    struct release_proof proofs[GUARDIAN_SECRETS_MAX];
    uint64_t until_us;      /* Latest until_us of any proof, or 0 if none is retained. */
    uint32_t revealed_seen; /* Position in the guardian page's ring. */
};

/* Records a secret that a guardian has revealed. is_verified tells that the caller knows it to be
 * genuine; a secret to which a lease is bound also counts as verified. Anyone can send forged
 * secrets, so an unverified one never displaces a verified one. */
void script_leases_on_proof(struct node *n, const uint8_t secret[16], bool is_verified);
/* Proposes the revocation of leases that are bound to a recorded secret. */
void script_leases_round(struct node *n);
/* Reports a program of this or an earlier node process that cannot be killed. */
void script_leases_check_health(struct node *n, struct problems *out);

/* Encodes the hash of this incarnation's exit proof. */
void script_leases_write_exit_hash(struct node *n, struct buffer *out);
/* Generates a cleanup proof and encodes it as {secret, hash}. */
void script_leases_write_cleanup_proof(struct node *n, struct buffer *out);
/* Returns the version of the installed kv state machine, or 0. It determines whether renewals can be
 * combined. */
uint64_t script_leases_kv_version(const struct node *n);
void script_leases_write_kv_version(struct node *n, struct buffer *out);
/* Calls "propose" on the leader, so that the reply does not depend on the local disk. The request
 * is not retransmitted. Errors: NOT_LEADER (no link to a leader), and the errors of "propose". */
void script_leases_propose_remotely(struct node *n, struct bytes params, node_reply_fn reply,
                                    void *ctx);

#endif
