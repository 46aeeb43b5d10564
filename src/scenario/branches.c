#include "scenario/branches.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"

enum { CHUNK_BYTES = 1 << 16 };

void branches_add(struct branches *b, const char *schedule)
{
    b->at = alloc_resize(b->at, b->count + 1, sizeof *b->at);
    b->at[b->count++] =
        (struct branch){.schedule = schedule, .result_file = memfd_create("result", MFD_CLOEXEC)};
}

void branches_read_result(const struct branches *b, uint32_t index, struct buffer *out)
{
    ASSERT(index < b->count);
    off_t offset = 0;
    for (;;) {
        const ssize_t got =
            pread(b->at[index].result_file, buffer_reserve(out, CHUNK_BYTES), CHUNK_BYTES, offset);
        if (got <= 0) {
            return;
        }
        out->size += (size_t)got;
        offset += got;
    }
}

void branches_close(struct branches *b)
{
    for (uint32_t i = 0; i < b->count; i++) {
        if (b->at[i].result_file >= 0) {
            close(b->at[i].result_file);
        }
    }
    free(b->at);
    *b = (struct branches){0};
}

/* Waits until at most remaining_max children are left. */
static void wait_for_children(struct branches *b, uint32_t remaining_max)
{
    for (; b->children > remaining_max; b->children--) {
        while (wait(NULL) < 0 && errno == EINTR) {
        }
    }
}

void branches_wait(struct branches *b)
{
    wait_for_children(b, 0);
}

bool branches_take(struct branches *b, uint32_t index)
{
    ASSERT(index < b->count);
    struct branch *branch = &b->at[index];
    /* A child never forks, and the trunk forks only once for each schedule. */
    if (b->own != NULL || branch->is_taken) {
        return b->own == branch;
    }
    branch->is_taken = true;
    wait_for_children(b, b->children_max - 1); /* makes room for one more */
    fflush(NULL);                              /* avoid duplicating buffered output in the child */
    const pid_t trunk = getpid(), child = fork();
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        /* The trunk may have exited before prctl(). The result of this child goes to its own file
         * instead of the trunk's pipe. */
        if (getppid() != trunk || dup2(branch->result_file, b->result_pipe) < 0) {
            _exit(1);
        }
        b->own = branch;
        b->children = 0;
        return true;
    }
    /* If fork() has failed, the branch has no result, and the runner repeats it alone. */
    if (child > 0) {
        b->children++;
    }
    b->taken++;
    if (b->taken == b->count) {
        branches_wait(b);
        _exit(0);
    }
    return false;
}
