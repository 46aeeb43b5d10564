/* Usage: hog burst|leak|hold|cpu|processes
 * A job that exhausts one resource of its host. Run it only in a virtual machine. */
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum {
    TEST_PORT = 9001,
    LEAK_BYTES = 500000,
    HOLD_BYTES = 64 << 20, /* more than any other process, but no shortage */
    INTERVAL_US = 10000,
    BUSY_PROCESSES = 32,
};

/* The test sees EOF when the job has ended. If the test closes the connection first, the kernel
 * kills the job, which works even if the host is too busy to run a command. */
static int connect_to_test(void)
{
    const struct sockaddr_in test = {.sin_family = AF_INET,
                                     .sin_port = htons(TEST_PORT),
                                     .sin_addr.s_addr = inet_addr("10.0.0.254")};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(fd, (const struct sockaddr *)&test, sizeof test) != 0) {
        err(1, "cannot reach the test");
    }
    fcntl(fd, F_SETOWN, -getpgrp());
    fcntl(fd, F_SETSIG, SIGKILL);
    fcntl(fd, F_SETFL, O_ASYNC);
    return fd;
}

static void report_ready(int test_fd)
{
    send(test_fd, "", 1, 0);
}

static void allocate(size_t size_bytes)
{
    const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE;
    if (mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, flags, -1, 0) == MAP_FAILED) {
        err(1, "cannot allocate memory");
    }
}

static void start_busy_processes(void)
{
    for (int i = 0; i < BUSY_PROCESSES; i++) {
        if (fork() == 0) {
            for (;;) {
            }
        }
    }
}

static void fork_until_refused(void)
{
    pid_t pid;
    while ((pid = fork()) > 0) {
    }
    if (pid == 0) {
        pause();
    }
}

int main(int argc, char **argv)
{
    const char *mode = argc == 2 ? argv[1] : "";
    int test_fd = connect_to_test();
    if (strcmp(mode, "burst") == 0) {
        report_ready(test_fd);
        execlp("tail", "tail", "/dev/zero", NULL);
    } else if (strcmp(mode, "leak") == 0) {
        report_ready(test_fd);
        for (;;) {
            allocate(LEAK_BYTES);
            usleep(INTERVAL_US);
        }
    } else if (strcmp(mode, "hold") == 0) {
        allocate(HOLD_BYTES);
        report_ready(test_fd);
        pause();
    } else if (strcmp(mode, "cpu") == 0) {
        start_busy_processes();
        report_ready(test_fd);
        pause();
    } else if (strcmp(mode, "processes") == 0) {
        fork_until_refused();
        report_ready(test_fd);
        for (;;) { /* Takes the place of any process that exits. */
            usleep(INTERVAL_US);
            fork_until_refused();
        }
    }
    errx(1, "cannot run the mode \"%s\"", mode);
}
