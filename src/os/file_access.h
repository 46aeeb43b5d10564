/* The extended attributes that control who may access a file: its ACL and its security label. */
#ifndef MK_OS_FILE_ACCESS_H
#define MK_OS_FILE_ACCESS_H

#include "base/err.h"

/* Gives an open file the attributes of the file at `path`, which it will replace. Removes an ACL
 * that it has inherited from its directory if that file has none. A POSIX ACL admits only the owner
 * until the caller sets the mode. Errors: those of the file system, with errno set. */
enum err file_access_copy(const char *path, int descriptor);

#endif
