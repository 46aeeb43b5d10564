/* Builds token strings (auth/token.h): a secret followed by node addresses and key hashes. */
#ifndef MK_CLI_TOKEN_TEXT_H
#define MK_CLI_TOKEN_TEXT_H

#include "auth/token.h"
#include "base/bytes.h"
#include "cli/cli.h"

/* Writes a new token to the empty buffer out. Returns the exit code. */
int token_text_make(const struct cli *cli, struct buffer *out);
/* Like token_text_make(), and stores the invitation hash to register with the cluster. */
int token_text_make_invitation(const struct cli *cli, struct buffer *out,
                               uint8_t hash[TOKEN_HASH_BYTES]);

/* Appends the caller's secret, if any, followed by the current node list. */
int token_text_refresh(const struct cli *cli, struct buffer *out);

/* Replaces the addresses and keys in token with those in a `members` response. */
void token_text_set_nodes(struct bytes members, struct buffer *token);

#endif
