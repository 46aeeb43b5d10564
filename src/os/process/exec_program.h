/* Replacement for execvpe(), which searches the PATH of the caller instead of the program. */
#ifndef MK_OS_PROCESS_EXEC_PROGRAM_H
#define MK_OS_PROCESS_EXEC_PROGRAM_H

#include <errno.h>

/* The errno for a program that exists, but whose interpreter does not. execve() reports ENOENT. */
enum { EXEC_NO_INTERPRETER = ELIBACC };
/* The errno for a script whose "#!" follows a byte order mark, and which sh would therefore run. */
enum { EXEC_BYTE_ORDER_MARK = EILSEQ };

/* Executes a program, searching the PATH in its environment or, if it has none, in the caller's.
 * Returns only on failure, with errno set. Reports a missing program as ENOENT even if a PATH
 * directory is inaccessible. Safe after vfork(). */
void exec_program(const char *const *argv, char **environment);

#endif
