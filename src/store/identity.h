/* The "identity" file records the node and cluster that own a data directory. It is written last,
 * so its presence means that initialization completed. */
#ifndef MK_STORE_IDENTITY_H
#define MK_STORE_IDENTITY_H

#include <stdint.h>

#include "store/store.h"

enum { UUID_TEXT_BYTES = 2 * STORE_UUID_BYTES + 1 };

void uuid_format(const uint8_t uuid[STORE_UUID_BYTES], char out[UUID_TEXT_BYTES]);

/* Builds the identity for a new directory. */
void identity_from_options(const struct store_options *options,
                           const uint8_t uuid[STORE_UUID_BYTES], struct store_identity *out);
/* Accepts a zeroed object. */
void identity_close(struct store_identity *id);

/* Writes the file durably. Errors: same as small_file_replace(). */
enum err identity_write(const struct fs_port *fs, const struct store_identity *id,
                        struct errmsg *errmsg);

/* Reads the file. The caller must close out, even on failure. Errors: ERR_NOT_FOUND (errmsg is not
 * set), ERR_CORRUPT, ERR_VERSION, ERR_IO. */
enum err identity_read(const struct fs_port *fs, struct store_identity *out, struct errmsg *errmsg);

/* Reads the file and checks its names against options. A directory that has neither a cluster nor
 * names takes the names from options. Errors: ERR_WRONG_CLUSTER, ERR_WRONG_NODE; see also
 * identity_read(). */
enum err identity_check(const struct store_options *options, struct store_identity *out,
                        struct errmsg *errmsg);

#endif
