#include "cli/dev/load.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "base/rng.h"
#include "cli/client/client.h"
#include "cli/interrupt.h"
#include "net/rpc/client.h"
#include "net/stream.h"
#include "wire/rpc.h"
#include "wire/writer.h"

enum {
    RESPONSE_BYTES_MAX = 1 << 20,
    SAMPLES_MAX = 1 << 24,
    READ_BYTES = 65536,
    CONNECT_US = 5000000,
    FIRST_REPLY_US = 5000000,
    SETTLE_US = 5000000,
    EVENTS_MAX = 64,
    POLL_MS = 20,
};

struct connection {
    struct rpc_client *client; /* used only to establish and to close the connection */
    struct stream *stream;     /* owned by client */
    char address[ADDRESS_TEXT_MAX];
    struct buffer in;
    struct buffer out;
    struct rpc_scan scan;
    uint64_t *sent_ns; /* send time of each request in flight, at index msgid % depth */
    uint32_t next_msgid;
    uint32_t in_flight;
};

struct run {
    const struct load_options *options;
    struct rng rng;
    uint64_t next_key;
    uint8_t *value;
    struct buffer params;
    uint32_t *samples_us; /* latencies of the first SAMPLES_MAX successful requests */
    size_t samples_count;
    bool is_settling; /* the measurement has ended */
    struct load_result *result;
    struct errmsg *errmsg;
};

static uint64_t now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

static uint64_t choose_key(struct run *run)
{
    uint64_t keys = run->options->keys;
    return run->options->requests > 0 ? run->next_key++ % keys : rng_range(&run->rng, 0, keys);
}

/* Encodes the parameters of the next request in run->params: [machine, name, arguments,
 * options?]. */
static void build_params(struct run *run)
{
    char key[64];
    snprintf(key, sizeof key, "%s%06u", run->options->prefix, (unsigned)choose_key(run));
    buffer_clear(&run->params);
    if (run->options->lease_reads) {
        write_array(&run->params, 4);
        write_text(&run->params, "kv");
        write_text(&run->params, "get");
        write_map(&run->params, 1);
        write_text(&run->params, "key");
        write_text(&run->params, key);
        write_map(&run->params, 1);
        write_text(&run->params, "read");
        write_text(&run->params, "lease");
        return;
    }
    write_array(&run->params, 3);
    write_text(&run->params, "kv");
    write_text(&run->params, "set");
    write_map(&run->params, 2);
    write_text(&run->params, "key");
    write_text(&run->params, key);
    write_text(&run->params, "value");
    write_bin(&run->params, bytes_of(run->value, run->options->value_bytes));
}

static void fill_pipeline(struct run *run, struct connection *c)
{
    const char *method = run->options->lease_reads ? "query" : "propose";
    while (c->in_flight < run->options->depth) {
        build_params(run);
        uint32_t msgid = c->next_msgid++;
        c->sent_ns[msgid % run->options->depth] = now_ns();
        rpc_write_request(&c->out, msgid, bytes_of_string(method), buffer_bytes(&run->params));
        c->in_flight++;
        run->result->unsettled++;
    }
}

static enum err connection_error(const struct run *run, const struct connection *c,
                                 const char *reason)
{
    return err_format(run->errmsg, ERR_UNREACHABLE, "lost connection to %s: %s", c->address,
                      reason);
}

static enum err flush_out(struct run *run, struct connection *c)
{
    size_t done = 0;
    enum err e = ERR_OK;
    while (done < c->out.size) {
        ssize_t n = stream_write_some(c->stream, c->out.data + done, c->out.size - done);
        if (n < 0) {
            e = errno == EAGAIN ? ERR_OK : connection_error(run, c, strerror(errno));
            break;
        }
        done += (size_t)n;
    }
    buffer_consume(&c->out, done);
    return e;
}

static enum err handle_response(struct run *run, struct connection *c, struct bytes message)
{
    struct rpc_message m;
    if (rpc_decode(message, &m) != ERR_OK || m.type != RPC_RESPONSE) {
        return err_format(run->errmsg, ERR_INVALID, "malformed response from %s", c->address);
    }
    c->in_flight--;
    struct rpc_error error = {0};
    const bool has_error = !rpc_is_nil(m.error) && rpc_error_decode(m.error, &error) == ERR_OK;
    if (!has_error || !bytes_is(error.code, err_name(ERR_OUTCOME_UNKNOWN))) {
        run->result->unsettled--;
    }
    if (run->is_settling) {
        return ERR_OK;
    }
    if (!rpc_is_nil(m.error)) {
        run->result->errors++;
        if (run->result->errors == 1 && has_error) {
            snprintf(run->result->first_error, sizeof run->result->first_error, "%.*s",
                     (int)error.message.size, (const char *)error.message.data);
        }
        return ERR_OK;
    }
    run->result->done++;
    if (run->samples_count < SAMPLES_MAX) {
        uint64_t ns = now_ns() - c->sent_ns[m.msgid % run->options->depth];
        run->samples_us[run->samples_count++] = (uint32_t)(ns / 1000);
    }
    return ERR_OK;
}

/* Handles and removes the complete responses at the start of c->in. */
static enum err handle_responses(struct run *run, struct connection *c)
{
    size_t at = 0, size;
    enum err e = ERR_OK;
    while (e == ERR_OK && rpc_scan(&c->scan, bytes_of(c->in.data + at, c->in.size - at),
                                   RESPONSE_BYTES_MAX, READER_DEPTH_MAX, &size) == ERR_OK) {
        e = handle_response(run, c, bytes_of(c->in.data + at, size));
        at += size;
    }
    buffer_consume(&c->in, at);
    return e;
}

/* Reads and handles all available input, because the poller is edge-triggered. */
static enum err receive(struct run *run, struct connection *c)
{
    for (;;) {
        uint8_t *place = buffer_reserve(&c->in, READ_BYTES);
        ssize_t n = stream_read_some(c->stream, place, READ_BYTES);
        if (n < 0 && errno == EAGAIN) {
            return ERR_OK;
        }
        if (n <= 0) {
            return connection_error(run, c, n == 0 ? "closed" : strerror(errno));
        }
        c->in.size += (size_t)n;
        enum err e = handle_responses(run, c);
        if (e != ERR_OK) {
            return e;
        }
        const bool is_drained = n < READ_BYTES && !stream_has_more(c->stream);
        if (is_drained) {
            return ERR_OK;
        }
    }
}

static int compare_samples(const void *a, const void *b)
{
    uint32_t x = *(const uint32_t *)a;
    uint32_t y = *(const uint32_t *)b;
    return x < y ? -1 : x > y;
}

/* Returns the latency at fraction p of the samples, which must be sorted. */
static uint32_t percentile(const struct run *run, double p)
{
    if (run->samples_count == 0) {
        return 0;
    }
    size_t at = (size_t)((double)(run->samples_count - 1) * p);
    return run->samples_us[at];
}

static double mean(const struct run *run)
{
    double sum = 0;
    for (size_t i = 0; i < run->samples_count; i++) {
        sum += run->samples_us[i];
    }
    return run->samples_count > 0 ? sum / (double)run->samples_count : 0;
}

static void summarize(struct run *run)
{
    struct load_result *r = run->result;
    qsort(run->samples_us, run->samples_count, sizeof *run->samples_us, compare_samples);
    r->mean_us = mean(run);
    r->p50_us = percentile(run, 0.50);
    r->p90_us = percentile(run, 0.90);
    r->p99_us = percentile(run, 0.99);
    r->max_us = percentile(run, 1.0);
}

static bool is_complete(const struct run *run, uint64_t elapsed_us)
{
    uint64_t replied = run->result->done + run->result->errors;
    if (run->options->requests > 0 && replied >= run->options->requests) {
        return true;
    }
    /* On a slow disk or a busy host, the first reply can take longer than a short run. */
    return elapsed_us >= run->options->duration_us && (replied > 0 || elapsed_us >= FIRST_REPLY_US);
}

/* Waits briefly for the connections, and serves those that are ready. */
static enum err serve_connections(struct run *run, int poller)
{
    struct epoll_event events[EVENTS_MAX];
    const int count = epoll_wait(poller, events, EVENTS_MAX, POLL_MS);
    for (int i = 0; i < count; i++) {
        struct connection *c = events[i].data.ptr;
        enum err e = receive(run, c);
        if (e != ERR_OK) {
            return e;
        }
        if (!run->is_settling) {
            fill_pipeline(run, c);
        }
        e = flush_out(run, c);
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

/* Waits for the requests in flight, which could otherwise take effect after the caller has deleted
 * the keys. A second signal ends the wait. */
static enum err settle(struct run *run, int poller)
{
    const uint64_t end_ns = now_ns() + (uint64_t)SETTLE_US * 1000;
    enum err e = ERR_OK;
    run->is_settling = true;
    while (e == ERR_OK && run->result->unsettled > 0 && now_ns() < end_ns &&
           interrupt_count() < 2) {
        e = serve_connections(run, poller);
    }
    return e;
}

static enum err run_event_loop(struct run *run, struct connection *connections)
{
    int poller = epoll_create1(EPOLL_CLOEXEC);
    enum err e = ERR_OK;
    uint64_t began = now_ns();
    for (uint32_t i = 0; i < run->options->connections && e == ERR_OK; i++) {
        struct epoll_event event = {.events = EPOLLIN | EPOLLOUT | EPOLLET,
                                    .data.ptr = &connections[i]};
        epoll_ctl(poller, EPOLL_CTL_ADD, connections[i].stream->fd, &event);
        fill_pipeline(run, &connections[i]);
        e = flush_out(run, &connections[i]);
    }
    while (e == ERR_OK && !is_complete(run, (now_ns() - began) / 1000) && interrupt_count() == 0) {
        e = serve_connections(run, poller);
    }
    run->result->seconds = (double)(now_ns() - began) / 1e9;
    if (e == ERR_OK) {
        e = settle(run, poller);
    }
    close(poller);
    return e;
}

/* Copies the endpoint at the cursor *at to out, and advances the cursor. After the last endpoint,
 * the cursor returns to the start of the list `all`. */
static void next_endpoint(const char *all, const char **at, char out[ADDRESS_TEXT_MAX])
{
    client_next_endpoint(at, out);
    if (**at == 0) {
        *at = all;
    }
}

static enum err open_connection(const struct run *run, const char **endpoint, struct connection *c)
{
    next_endpoint(run->options->endpoints, endpoint, c->address);
    enum err e =
        client_open(run->options->cli, c->address, CONNECT_US, -1, &c->client, run->errmsg);
    if (e == ERR_OK) {
        c->stream = rpc_client_stream(c->client);
    }
    return e;
}

enum err load_run(const struct load_options *options, struct load_result *out,
                  struct errmsg *errmsg)
{
    *out = (struct load_result){.done = 0};
    struct run run = {.options = options, .result = out, .errmsg = errmsg};
    struct connection *connections = alloc_zeroed(options->connections, sizeof *connections);
    const char *endpoint = options->endpoints;
    enum err e = ERR_OK;
    rng_seed(&run.rng, 1);
    run.value = alloc_zeroed(options->value_bytes + 1, 1); /* The value may be empty. */
    memset(run.value, 'v', options->value_bytes);
    run.samples_us = alloc_zeroed(SAMPLES_MAX, sizeof *run.samples_us);
    for (uint32_t i = 0; i < options->connections; i++) {
        connections[i].sent_ns = alloc_zeroed(options->depth, sizeof(uint64_t));
    }
    for (uint32_t i = 0; i < options->connections && e == ERR_OK; i++) {
        e = open_connection(&run, &endpoint, &connections[i]);
    }
    if (e == ERR_OK) {
        e = run_event_loop(&run, connections);
    }
    summarize(&run);
    for (uint32_t i = 0; i < options->connections; i++) {
        rpc_client_close(connections[i].client);
        buffer_close(&connections[i].in);
        buffer_close(&connections[i].out);
        free(connections[i].sent_ns);
    }
    free(connections);
    free(run.samples_us);
    free(run.value);
    buffer_close(&run.params);
    return e;
}
