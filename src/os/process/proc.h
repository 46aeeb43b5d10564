/* Process tree inspection through proc(5). */
#ifndef MK_OS_PROCESS_PROC_H
#define MK_OS_PROCESS_PROC_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

typedef void process_visit_fn(void *ctx, pid_t pid);

/* Calls visit for each child, including zombies. It may miss concurrently forked or reparented
 * children, or all of them if descriptors run out; only waitpid(2) can prove that none remain. */
void process_each_child(pid_t parent, process_visit_fn *visit, void *ctx);
/* Calls visit for each descendant of root, breadth first, with the same caveats. */
void process_each_descendant(pid_t root, process_visit_fn *visit, void *ctx);

/* Opens the list of the children of a process's main thread. Returns -1 on failure, as on a kernel
 * without CONFIG_PROC_CHILDREN. */
int process_open_children(pid_t parent);
/* Like process_each_child() for the current contents of that list, but neither this process nor the
 * kernel allocates memory. Ignores an fd of -1. */
void process_each_listed_child(int fd, process_visit_fn *visit, void *ctx);

/* Returns true only if the calling thread has children and matches() is known to be true for all of
 * them. */
bool process_all_children_match(bool (*matches)(void *ctx, pid_t pid), void *ctx);

/* Returns the parent of a process, 0 if it has none, or -1 if the process does not exist. */
pid_t process_parent(pid_t pid);
/* Returns true if pid is a child that has not been reaped. */
bool process_is_child(pid_t pid);

/* Returns the main thread's CPU time in microseconds (10 ms resolution), or 0 if unknown. Works for
 * zombies. */
uint64_t process_main_thread_cpu_us(pid_t pid);
/* Returns true for a zombie, even if it cannot be reaped because another thread is still blocked. */
bool process_has_main_thread_exited(pid_t pid);
/* Returns true if every thread except the main one has this name. */
bool process_all_threads_are_named(pid_t pid, const char *name);

enum { PROCESS_NAME_MAX = 16 };
/* Copies the process name, or "" if the process does not exist. */
void process_name(pid_t pid, char out[PROCESS_NAME_MAX]);

/* Sends SIGKILL to all descendants of root. */
void process_kill_descendants(pid_t root);

#endif
