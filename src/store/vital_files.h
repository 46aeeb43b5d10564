/* The small files without which a node cannot start, and which nothing else can reconstruct: its
 * identity and its private key. The store keeps a second copy of each, NAME.copy, and holds their
 * contents in memory, so that it can rewrite either copy. All functions block. */
#ifndef MK_STORE_VITAL_FILES_H
#define MK_STORE_VITAL_FILES_H

#include "base/bytes.h"
#include "base/err.h"
#include "port/fs.h"

enum vital_file { VITAL_IDENTITY, VITAL_KEY, VITAL_FILES };

/* Returns the static name of a file. */
const char *vital_file_name(enum vital_file file);
/* Like small_file_read(), but falls back to the copy if the file is damaged or missing. */
enum err vital_file_read(const struct fs_port *fs, enum vital_file file, struct buffer *text,
                         struct errmsg *errmsg);

struct vital_files {
    struct buffer text[VITAL_FILES]; /* Empty if the node has no such file. */
};

/* Reads the files, and updates each copy that is missing or different. A copy that cannot be written
 * is left to vital_files_check(). */
void vital_files_init(struct vital_files *v, const struct fs_port *fs);
/* Accepts a zeroed object. */
void vital_files_close(struct vital_files *v);
/* Verifies the checksums of the files and their copies. A valid file with other contents is no
 * damage, because an operator may have restored it. Errors: ERR_CORRUPT, ERR_IO, ERR_BUSY. */
enum err vital_files_check(const struct vital_files *v, const struct fs_port *fs,
                           struct errmsg *errmsg);
/* Rewrites each file that fails that check. Errors: same as small_file_replace(). */
enum err vital_files_repair(const struct vital_files *v, const struct fs_port *fs,
                            struct errmsg *errmsg);

#endif
