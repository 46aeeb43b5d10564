/* Extracts a credential from a file, a variable or an argument. A byte order mark and the surrounding
 * white space are ignored. The result is borrowed from the text, and no error quotes any of it. */
#ifndef MK_CLI_CLIENT_CREDENTIAL_TEXT_H
#define MK_CLI_CLIENT_CREDENTIAL_TEXT_H

#include "base/bytes.h"
#include "base/err.h"

/* Extracts a secret, which is any single line, and may be empty. Errors: INVALID. */
enum err credential_text_parse_secret(struct bytes text, struct bytes *out, struct errmsg *errmsg);
/* Extracts a token (auth/token.h). Other errors may then quote its addresses. Errors: INVALID. */
enum err credential_text_parse_token(struct bytes text, struct bytes *out, struct errmsg *errmsg);
/* Like credential_text_parse_token(), but requires the addresses of nodes. */
enum err credential_text_parse_join_token(struct bytes text, struct bytes *out,
                                          struct errmsg *errmsg);

#endif
