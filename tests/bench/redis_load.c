/* Redis load generator for comparison with bench_load. Sends batches of pipelined SET commands,
 * each followed by a WAIT for one replica.
 *
 *     bench_redis_load [--port N] [--connections N] [--depth N] [--seconds S] [--value-bytes N]
 *
 * Prints the rate of replicated SET commands as one JSON line. */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "base/rng.h"

enum { KEYS = 10000, KEY_BYTES = 12 };

struct load {
    uint16_t port;
    uint32_t connections, depth, value_bytes;
    double seconds;
    struct rng rng;
    struct buffer batch; /* request buffer, reused for each batch */
};

struct connection {
    int fd;
    uint32_t replies; /* outstanding replies */
};

static _Noreturn void fatal(const char *what)
{
    fprintf(stderr, "bench_redis_load: %s\n", what);
    exit(1);
}

static double now_s(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

static int dial(uint16_t port)
{
    struct sockaddr_in to = {
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(fd, (struct sockaddr *)&to, sizeof to) != 0) {
        fatal("cannot connect");
    }
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    return fd;
}

static void send_batch(struct load *l, struct connection *c)
{
    buffer_clear(&l->batch);
    for (uint32_t i = 0; i < l->depth; i++) {
        buffer_add_format(&l->batch, "*3\r\n$3\r\nSET\r\n$%d\r\nbench/%06u\r\n$%u\r\n", KEY_BYTES,
                          (unsigned)rng_range(&l->rng, 0, KEYS), l->value_bytes);
        memset(buffer_reserve(&l->batch, l->value_bytes), 'v', l->value_bytes);
        l->batch.size += l->value_bytes;
        buffer_add_format(&l->batch, "\r\n");
    }
    buffer_add_format(&l->batch, "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
    for (size_t sent = 0; sent < l->batch.size;) {
        ssize_t n = send(c->fd, l->batch.data + sent, l->batch.size - sent, MSG_NOSIGNAL);
        if (n <= 0) {
            fatal("connection lost");
        }
        sent += (size_t)n;
    }
    c->replies = l->depth + 1;
}

/* Counts received replies. Each reply is one line: +OK or a replica count. */
static void read_replies(struct connection *c)
{
    char text[65536];
    ssize_t n = recv(c->fd, text, sizeof text, 0);
    if (n <= 0 || memchr(text, '-', (size_t)n) != NULL) {
        fatal(n <= 0 ? "connection lost" : "Redis returned an error");
    }
    for (ssize_t i = 0; i < n; i++) {
        c->replies -= text[i] == '\n';
    }
}

static void run(struct load *l)
{
    struct connection *connections = alloc_zeroed(l->connections, sizeof *connections);
    struct pollfd *wait = alloc_zeroed(l->connections, sizeof *wait);
    uint64_t done = 0;
    double started = now_s();
    for (uint32_t i = 0; i < l->connections; i++) {
        connections[i].fd = dial(l->port);
        wait[i] = (struct pollfd){.fd = connections[i].fd, .events = POLLIN};
        send_batch(l, &connections[i]);
    }
    while (now_s() - started < l->seconds) {
        poll(wait, l->connections, 100);
        for (uint32_t i = 0; i < l->connections; i++) {
            struct connection *c = &connections[i];
            if (wait[i].revents != 0) {
                read_replies(c);
            }
            if (c->replies == 0) {
                done += l->depth;
                send_batch(l, c);
            }
        }
    }
    printf("{\"ops_per_s\":%.0f}\n", (double)done / (now_s() - started));
    free(wait);
    free(connections);
}

int main(int argc, char **argv)
{
    struct load l = {
        .port = 6379, .connections = 32, .depth = 256, .value_bytes = 256, .seconds = 5};
    for (int i = 1; i + 1 < argc; i += 2) {
        double value = strtod(argv[i + 1], NULL);
        if (strcmp(argv[i], "--port") == 0) {
            l.port = (uint16_t)value;
        } else if (strcmp(argv[i], "--connections") == 0) {
            l.connections = (uint32_t)value;
        } else if (strcmp(argv[i], "--depth") == 0) {
            l.depth = (uint32_t)value;
        } else if (strcmp(argv[i], "--value-bytes") == 0) {
            l.value_bytes = (uint32_t)value;
        } else if (strcmp(argv[i], "--seconds") == 0) {
            l.seconds = value;
        } else {
            fatal("unknown option");
        }
    }
    rng_seed(&l.rng, 1);
    run(&l);
    buffer_close(&l.batch);
    return 0;
}
