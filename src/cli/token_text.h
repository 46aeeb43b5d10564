/* The text of a token for people and our tools (rights/token.h): a new secret, and the nodes that it
 * is for. */
#ifndef MK_CLI_TOKEN_TEXT_H
#define MK_CLI_TOKEN_TEXT_H

#include "base/bytes.h"
#include "cli/cli.h"
#include "rights/token.h"

/* Appends it to out; hash: what the cluster is told. Returns the exit code. */
int token_text_make(const struct cli *cli, struct buffer *out, uint8_t hash[TOKEN_HASH_BYTES]);

/* The caller's own, with the nodes that there are now; without a secret if the caller has no token. */
int token_text_refresh(const struct cli *cli, struct buffer *out);

/* Replaces the addresses and keys in token with those in a `members` response. */
void token_text_set_nodes(struct bytes members, struct buffer *token);

#endif
