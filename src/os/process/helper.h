/* The optional executable for supervisors. It contains the same code as the main binary, but needs
 * only the C library. Loading the other libraries takes twice as long as running a short program.
 *
 * Its name includes the release and a hash of the interface, so a node whose package has been
 * upgraded does not find the new file, and falls back to its own binary. */
#ifndef MK_OS_PROCESS_HELPER_H
#define MK_OS_PROCESS_HELPER_H

/* Looks in ../libexec/moonkeeper, relative to the directory of this binary, and in that directory.
 * Returns a close-on-exec descriptor for fexecve(), or -1. */
int helper_open(void);

#endif
