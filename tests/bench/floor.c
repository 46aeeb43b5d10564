/* Measures the lower bound on replicated write latency on this host, as a baseline for moonkeeper's
 * overhead (see README.md).
 *
 *     bench_floor [--dir DIR] [--seconds S] [--value-bytes N]
 *
 * A client sends one request at a time over blocking sockets. The leader forwards the value to two
 * followers, writes and syncs it, and replies once one follower has also synced it. There is no
 * consensus logic or state machine. Prints latencies in microseconds as one JSON line. */
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"

enum { FOLLOWERS = 2, LOG_BYTES = 16 << 20, SAMPLES_MAX = 1 << 22, HEAD_BYTES = 64 };

static void require(bool good, const char *what)
{
    if (!good) {
        perror(what);
        exit(1);
    }
}

/* ---- circular log file ----------------------------------------------------------------------- */

struct log_file {
    int fd;
    off_t at;
};

/* Creates a zero-filled file, like a WAL segment, so that writes never extend it. */
static struct log_file log_open(const char *dir, int number)
{
    char path[4096];
    snprintf(path, sizeof path, "%s/floor-%d-%d", dir, (int)getpid(), number);
    struct log_file log = {.fd = open(path, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600)};
    require(log.fd >= 0, path);
    unlink(path);
    uint8_t *zeroes = alloc_zeroed(LOG_BYTES, 1);
    require(pwrite(log.fd, zeroes, LOG_BYTES, 0) == LOG_BYTES && fsync(log.fd) == 0, path);
    free(zeroes);
    return log;
}

static void log_write(struct log_file *log, const uint8_t *entry, size_t size)
{
    if (log->at + (off_t)size > LOG_BYTES) {
        log->at = 0;
    }
    require(pwrite(log->fd, entry, size, log->at) == (ssize_t)size, "write");
    require(fdatasync(log->fd) == 0, "fdatasync");
    log->at += (off_t)size;
}

/* ---- connections ---------------------------------------------------------------------------- */

/* Creates a connected pair of loopback TCP sockets. */
static void connect_pair(int ends[2])
{
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof to;
    require(bind(listener, (struct sockaddr *)&to, sizeof to) == 0 && listen(listener, 1) == 0 &&
                getsockname(listener, (struct sockaddr *)&to, &size) == 0,
            "listen");
    ends[0] = socket(AF_INET, SOCK_STREAM, 0);
    require(connect(ends[0], (struct sockaddr *)&to, sizeof to) == 0, "connect");
    ends[1] = accept(listener, NULL, NULL);
    require(ends[1] >= 0, "accept");
    for (int i = 0; i < 2; i++) {
        setsockopt(ends[i], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    }
    close(listener);
}

static void send_all(int fd, const void *data, size_t size)
{
    require(send(fd, data, size, MSG_NOSIGNAL) == (ssize_t)size, "send");
}

static void receive_all(int fd, void *data, size_t size)
{
    require(recv(fd, data, size, MSG_WAITALL) == (ssize_t)size, "receive");
}

/* ---- server processes ------------------------------------------------------------------------ */

static _Noreturn void run_follower(int leader, struct log_file log, size_t size)
{
    uint8_t *entry = alloc_zeroed(size, 1);
    for (;;) {
        receive_all(leader, entry, size);
        log_write(&log, entry, size);
        send_all(leader, entry, sizeof(uint32_t)); /* Echo the sequence number. */
    }
}

/* Waits for any follower to acknowledge entry `number`, skipping older acknowledgments. */
static void wait_for_ack(const int followers[FOLLOWERS], uint32_t number)
{
    for (;;) {
        struct pollfd wait[FOLLOWERS];
        for (int i = 0; i < FOLLOWERS; i++) {
            wait[i] = (struct pollfd){.fd = followers[i], .events = POLLIN};
        }
        require(poll(wait, FOLLOWERS, -1) > 0, "poll");
        for (int i = 0; i < FOLLOWERS; i++) {
            uint32_t acked;
            if (wait[i].revents != 0) {
                receive_all(followers[i], &acked, sizeof acked);
                if (acked == number) {
                    return;
                }
            }
        }
    }
}

static _Noreturn void run_leader(int client, const int followers[FOLLOWERS], struct log_file log,
                                 size_t size)
{
    uint8_t *entry = alloc_zeroed(size, 1);
    for (;;) {
        receive_all(client, entry, size);
        for (int i = 0; i < FOLLOWERS; i++) {
            send_all(followers[i], entry, size);
        }
        log_write(&log, entry, size);
        uint32_t number;
        memcpy(&number, entry, sizeof number);
        wait_for_ack(followers, number);
        send_all(client, &number, sizeof number);
    }
}

/* Forks the servers, which exit with this process. Returns a socket connected to the leader. */
static int start_servers(const char *dir, size_t size)
{
    int links[FOLLOWERS][2], client[2], followers[FOLLOWERS];
    for (int i = 0; i < FOLLOWERS; i++) {
        connect_pair(links[i]);
        followers[i] = links[i][0];
    }
    connect_pair(client);
    for (int i = 0; i <= FOLLOWERS; i++) {
        struct log_file log = log_open(dir, i);
        pid_t pid = fork();
        require(pid >= 0, "fork");
        if (pid == 0) {
            prctl(PR_SET_PDEATHSIG, SIGKILL);
            if (i < FOLLOWERS) {
                run_follower(links[i][1], log, size);
            }
            run_leader(client[1], followers, log, size);
        }
        close(log.fd);
    }
    return client[0];
}

/* ---- client ---------------------------------------------------------------------------------- */

static uint64_t now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

static int compare_samples(const void *a, const void *b)
{
    uint32_t x = *(const uint32_t *)a, y = *(const uint32_t *)b;
    return x < y ? -1 : x > y;
}

static void measure(int leader, size_t size, double seconds)
{
    uint8_t *entry = alloc_zeroed(size, 1);
    uint32_t *samples_ns = alloc_zeroed(SAMPLES_MAX, sizeof *samples_ns);
    uint32_t count = 0;
    uint64_t started = now_ns(), end = started + (uint64_t)(seconds * 1e9), last = started;
    while (last < end && count < SAMPLES_MAX) {
        uint32_t replied;
        memcpy(entry, &count, sizeof count);
        send_all(leader, entry, size);
        receive_all(leader, &replied, sizeof replied);
        require(replied == count, "reply");
        uint64_t now = now_ns();
        samples_ns[count++] = (uint32_t)(now - last);
        last = now;
    }
    double mean_us = (double)(last - started) / 1e3 / count;
    qsort(samples_ns, count, sizeof *samples_ns, compare_samples);
    printf("{\"writes\":%u,\"mean_us\":%.1f,\"p50_us\":%.1f,\"p99_us\":%.1f}\n", count, mean_us,
           samples_ns[count / 2] / 1e3, samples_ns[(uint64_t)count * 99 / 100] / 1e3);
    free(samples_ns);
    free(entry);
}

int main(int argc, char **argv)
{
    const char *dir = "/tmp";
    double seconds = 3;
    size_t value_bytes = 256;
    for (int i = 1; i + 1 < argc; i += 2) {
        if (strcmp(argv[i], "--dir") == 0) {
            dir = argv[i + 1];
        } else if (strcmp(argv[i], "--seconds") == 0) {
            seconds = strtod(argv[i + 1], NULL);
        } else if (strcmp(argv[i], "--value-bytes") == 0) {
            value_bytes = strtoul(argv[i + 1], NULL, 10);
        } else {
            fprintf(stderr, "bench_floor: unknown option %s\n", argv[i]);
            return 2;
        }
    }
    size_t size = value_bytes + HEAD_BYTES; /* includes per-entry overhead */
    measure(start_servers(dir, size), size, seconds);
    return 0;
}
