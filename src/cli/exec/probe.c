#include "cli/exec/probe.h"

#include <string.h>

#include "base/match.h"

enum {
    PROBE_INTERVAL_US = 400000,
    PROBE_TIMEOUT_US = 1000000,
    UNREADY_TIMEOUT_US = 1500000, /* time after which an unready node is avoided */
    READ_BYTES = 32 * 1024,
};

bool is_unavailable_response(struct bytes data)
{
    return starts_with(data, "HTTP/1.1 503");
}

static void record_readiness(struct probe *probe, uint64_t now_us, struct bytes reply)
{
    if (starts_with(reply, "HTTP/1.1 200")) {
        probe->unready_since_us = 0;
    } else if (is_unavailable_response(reply) && probe->unready_since_us == 0) {
        probe->unready_since_us = now_us;
    }
}

static void read_probe_reply(struct probe *probe, uint64_t now_us)
{
    uint8_t reply[READ_BYTES];
    ssize_t got = stream_read_some(&probe->upstream.stream, reply, sizeof reply);
    if (got > 0) {
        record_readiness(probe, now_us, bytes_of(reply, (size_t)got));
        probe->unanswered_since_us = 0;
        probe->is_sent = false;
    } else if (is_eof_or_error(got)) {
        upstream_close(&probe->upstream);
    }
}

void probe_step(struct probe *probe, struct tls *tls, uint64_t now_us, bool has_events)
{
    static const char request[] = "GET /readyz HTTP/1.1\r\nHost: node\r\n\r\n";
    struct upstream *upstream = &probe->upstream;
    bool is_due = now_us >= probe->next_us;
    if (is_due) {
        probe->next_us = now_us + PROBE_INTERVAL_US;
        if (probe->unanswered_since_us == 0) {
            probe->unanswered_since_us = now_us;
        }
    }
    if (upstream->stream.fd < 0) {
        probe->is_sent = false;
        if (!is_due || !upstream_dial(upstream, &upstream->to)) {
            return;
        }
    }
    if (upstream->state != UPSTREAM_OPEN) {
        enum err e = upstream_continue_connect(tls, upstream, has_events);
        if (e != ERR_OK && e != ERR_BUSY) {
            upstream_close(upstream);
        }
    } else if (has_events) {
        read_probe_reply(probe, now_us);
    }
    const bool is_open = upstream->stream.fd >= 0 && upstream->state == UPSTREAM_OPEN;
    const bool has_unsent_probe = probe->unanswered_since_us != 0 && !probe->is_sent;
    if (is_open && has_unsent_probe) {
        probe->is_sent = stream_write_some(&upstream->stream, request, sizeof request - 1) > 0;
    }
}

enum node_health probe_health(const struct probe *probe, uint64_t now_us)
{
    if (probe->unanswered_since_us != 0 && now_us > probe->unanswered_since_us + PROBE_TIMEOUT_US) {
        return NODE_HUNG;
    }
    bool is_unready =
        probe->unready_since_us != 0 && now_us > probe->unready_since_us + UNREADY_TIMEOUT_US;
    return is_unready ? NODE_UNREADY : NODE_READY;
}
