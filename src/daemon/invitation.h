/* Authenticates members_join without revealing the invitation's token.
 *
 * A token pins the keys of the members that existed when it was issued, so a joiner may connect to
 * a removed host. It therefore sends a proof that is valid for one TLS session (net/rpc/login.h).
 * The node knows an invitation only by its ID, the token's public key in hexadecimal. IDs are not
 * secret: the node accepts them from peers, but requests from clients must pass
 * invitation_authenticate(). */
#ifndef MK_DAEMON_INVITATION_H
#define MK_DAEMON_INVITATION_H

#include "auth/token.h"
#include "net/rpc/server.h"

/* Computes the hash of a token's invitation ID, which the membership stores. Errors: IO. */
enum err invitation_hash(struct bytes token, uint8_t out[TOKEN_HASH_BYTES], struct errmsg *errmsg);

/* Appends the parameters of members_join to out. The first parameter, a proof or a token, is
 * replaced with the invitation ID. Does not check that the invitation exists. Errors: DENIED,
 * IO. */
enum err invitation_authenticate(struct rpc_call *call, struct bytes params, struct buffer *out,
                                 struct errmsg *errmsg);

#endif
