/* Keeps a small, single-threaded process runnable while its host is out of memory. */
#ifndef MK_OS_PROCESS_MEMORY_LOCK_H
#define MK_OS_PROCESS_MEMORY_LOCK_H

/* Loads and locks the executable, the C library, and enough stack for the caller to make shallow
 * calls. All processes share the locked code. fork() and exec() do not preserve the locks, and
 * sanitizers ignore them. Returns 0 or an errno value. */
int memory_lock(void);

#endif
