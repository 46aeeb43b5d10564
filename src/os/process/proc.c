#include "os/process/proc.h"

#include <ctype.h>
#include <dirent.h>
#include <fcntl.h>
#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/bytes.h"

/* Visits the numeric entries of a directory. */
static void each_pid_entry(const char *path, process_visit_fn *visit, void *ctx)
{
    DIR *directory = opendir(path);
    if (directory == NULL) {
        return;
    }
    const struct dirent *entry;
    while ((entry = readdir(directory)) != NULL) {
        if (isdigit((unsigned char)entry->d_name[0])) {
            visit(ctx, (pid_t)strtol(entry->d_name, NULL, 10));
        }
    }
    closedir(directory);
}

/* Reads a file to EOF, since procfs does not report sizes. Returns the text in out, which is empty
 * if the file cannot be opened. */
static const char *read_file(const char *path, struct buffer *out)
{
    enum { CHUNK_BYTES = 4096 };
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd >= 0) {
        ssize_t got;
        while ((got = read(fd, buffer_reserve(out, CHUNK_BYTES), CHUNK_BYTES)) > 0) {
            out->size += (size_t)got;
        }
        close(fd);
    }
    return buffer_text(out);
}

uint64_t process_main_thread_cpu_us(pid_t pid)
{
    char path[64];
    uint64_t user = 0, system = 0;
    struct buffer text = {0};
    snprintf(path, sizeof path, "/proc/%d/task/%d/stat", (int)pid, (int)pid);
    /* The parenthesized name may itself contain ')'. */
    const char *rest = strrchr(read_file(path, &text), ')');
    if (rest != NULL) {
        /* Reads fields 14 and 15, utime and stime, which are in clock ticks. */
        sscanf(rest + 1, " %*c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %" SCNu64 " %" SCNu64, &user,
               &system);
    }
    buffer_close(&text);
    return (user + system) * 1000000 / (uint64_t)sysconf(_SC_CLK_TCK);
}

bool process_has_main_thread_exited(pid_t pid)
{
    char path[64];
    struct buffer text = {0};
    snprintf(path, sizeof path, "/proc/%d/task/%d/stat", (int)pid, (int)pid);
    const char *rest = strrchr(read_file(path, &text), ')');
    const bool is_zombie = rest != NULL && strncmp(rest, ") Z", 3) == 0;
    buffer_close(&text);
    return is_zombie;
}

struct thread_search {
    pid_t main_thread;
    const char *name;
    bool has_other;
};

static void note_thread(void *ctx, pid_t thread)
{
    struct thread_search *search = ctx;
    char name[PROCESS_NAME_MAX];
    process_name(thread, name);
    if (thread != search->main_thread && strcmp(name, search->name) != 0) {
        search->has_other = true;
    }
}

bool process_all_threads_are_named(pid_t pid, const char *name)
{
    char path[64];
    struct thread_search search = {.main_thread = pid, .name = name};
    snprintf(path, sizeof path, "/proc/%d/task", (int)pid);
    each_pid_entry(path, note_thread, &search);
    return !search.has_other;
}

/* ---- children ------------------------------------------------------------------------------- */

bool process_is_child(pid_t pid)
{
    siginfo_t info;
    return pid > 0 && waitid(P_PID, (id_t)pid, &info, WEXITED | WNOHANG | WNOWAIT) == 0;
}

static int open_thread_children(pid_t parent, pid_t thread)
{
    char path[96];
    snprintf(path, sizeof path, "/proc/%d/task/%d/children", (int)parent, (int)thread);
    return open(path, O_RDONLY | O_CLOEXEC);
}

int process_open_children(pid_t parent)
{
    int fd = open_thread_children(parent, parent);
    char byte;
    /* The kernel allocates the file's buffer during the first read. Doing that now lets
     * process_each_listed_child() work when memory is exhausted. */
    if (fd >= 0 && read(fd, &byte, 1) < 0) {
        close(fd);
        return -1;
    }
    return fd;
}

void process_each_listed_child(int fd, process_visit_fn *visit, void *ctx)
{
    char text[1024];
    pid_t pid = 0; /* Each ID ends with a space, and can span two reads. */
    ssize_t got;
    for (off_t offset = 0; (got = pread(fd, text, sizeof text, offset)) > 0; offset += got) {
        for (ssize_t i = 0; i < got; i++) {
            if (text[i] != ' ') {
                pid = 10 * pid + (text[i] - '0');
            } else if (pid > 0) {
                visit(ctx, pid);
                pid = 0;
            }
        }
    }
}

struct children {
    pid_t parent;       /* process whose children are being added */
    struct buffer pids; /* array of pid_t */
};

static void add_pid(void *ctx, pid_t pid)
{
    struct children *c = ctx;
    buffer_add(&c->pids, &pid, sizeof pid);
}

/* Adds the children forked by one thread. */
static void add_thread_children(void *ctx, pid_t thread)
{
    struct children *c = ctx;
    int fd = open_thread_children(c->parent, thread);
    if (fd >= 0) {
        process_each_listed_child(fd, add_pid, c);
        close(fd);
    }
}

pid_t process_parent(pid_t pid)
{
    char path[64];
    int parent = -1;
    snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    struct buffer stat = {0};
    /* The parenthesized name may itself contain ')'. */
    const char *rest = strrchr(read_file(path, &stat), ')');
    if (rest != NULL) {
        sscanf(rest + 1, " %*c %d", &parent);
    }
    buffer_close(&stat);
    return parent;
}

static void add_if_child(void *ctx, pid_t pid)
{
    struct children *c = ctx;
    if (process_parent(pid) == c->parent) {
        add_pid(c, pid);
    }
}

static void add_children(struct children *c, pid_t parent)
{
    char path[64];
    c->parent = parent;
    snprintf(path, sizeof path, "/proc/self/task/%d/children", (int)gettid());
    if (access(path, F_OK) == 0) {
        snprintf(path, sizeof path, "/proc/%d/task", (int)parent);
        each_pid_entry(path, add_thread_children, c);
    } else { /* Without CONFIG_PROC_CHILDREN, scan all processes. */
        each_pid_entry("/proc", add_if_child, c);
    }
}

/* This check is race-free: the kernel appends new children to the list and rechecks before
 * reporting its end. */
bool process_all_children_match(bool (*matches)(void *ctx, pid_t pid), void *ctx)
{
    struct children c = {.parent = getpid()};
    add_thread_children(&c, gettid());
    bool all_match = c.pids.size > 0;
    for (size_t at = 0; all_match && at < c.pids.size; at += sizeof(pid_t)) {
        pid_t pid;
        memcpy(&pid, c.pids.data + at, sizeof pid);
        all_match = matches(ctx, pid);
    }
    buffer_close(&c.pids);
    return all_match;
}

/* ---- walks ---------------------------------------------------------------------------------- */

/* Walks breadth first. c.pids serves as the queue, and grows during the loop. */
static void walk_tree(pid_t root, bool recursive, process_visit_fn *visit, void *ctx)
{
    enum { PIDS_MAX = 1 << 22 }; /* Linux PID limit; bounds a walk over a changing tree */
    struct children c = {0};
    add_children(&c, root);
    for (size_t i = 0; i < PIDS_MAX && i < c.pids.size / sizeof(pid_t); i++) {
        pid_t pid;
        memcpy(&pid, c.pids.data + i * sizeof pid, sizeof pid);
        if (recursive) { /* List the children first, because killing the parent reparents them. */
            add_children(&c, pid);
        }
        visit(ctx, pid);
    }
    buffer_close(&c.pids);
}

void process_each_child(pid_t parent, process_visit_fn *visit, void *ctx)
{
    walk_tree(parent, false, visit, ctx);
}

void process_each_descendant(pid_t root, process_visit_fn *visit, void *ctx)
{
    walk_tree(root, true, visit, ctx);
}

/* The process may already be reaped, but PID reuse is unlikely because PIDs are allocated
 * cyclically. */
static void kill_one(void *ctx, pid_t pid)
{
    (void)ctx;
    kill(pid, SIGKILL);
}

void process_kill_descendants(pid_t root)
{
    process_each_descendant(root, kill_one, NULL);
}

void process_name(pid_t pid, char out[PROCESS_NAME_MAX])
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/comm", (int)pid);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t got = fd >= 0 ? read(fd, out, PROCESS_NAME_MAX) : 0;
    out[got > 0 ? got - 1 : 0] = 0; /* Strip the newline. */
    if (fd >= 0) {
        close(fd);
    }
}
