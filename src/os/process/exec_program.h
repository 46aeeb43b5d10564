/* execvpe() wrapper with more accurate errors. */
#ifndef MK_OS_PROCESS_EXEC_PROGRAM_H
#define MK_OS_PROCESS_EXEC_PROGRAM_H

/* Executes a program, searching PATH. Returns only on failure, with errno set. Unlike execvpe(),
 * reports a missing program as ENOENT even if a PATH directory is inaccessible. Safe after
 * vfork(). */
void exec_program(const char *const *argv, char **environment);

#endif
