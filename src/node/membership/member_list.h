/* Encodes the member list for RPC replies and the node status. */
#ifndef MK_NODE_MEMBERSHIP_MEMBER_LIST_H
#define MK_NODE_MEMBERSHIP_MEMBER_LIST_H

#include "node/node.h"

/* Writes the members as [{id, peer, client, http, voter, key, invited}, ...]. */
void member_list_write(struct node *n, struct buffer *out);
/* Writes the members followed by the open invitations, in the same format. */
void member_list_write_all(struct node *n, struct buffer *out);

#endif
