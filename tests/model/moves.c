#include "moves.h"

#include <setjmp.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "encoding.h"
#include "forget.h"
#include "perform.h"

enum { CAPACITY_MIN = 1024 };

/* Changes m->host, so call it last. */
static host_number add_host(struct moves *m)
{
    forget_details(m->host.core);
    buffer_clear(&m->encoded);
    encode_host(&m->host, &m->encoded);
    const uint32_t known = m->hosts.count;
    const host_number number = pool_add(&m->hosts, buffer_bytes(&m->encoded));
    if (number > known) {
        ARRAY_MAKE_ROOM(m->views, known, m->views_capacity, CAPACITY_MIN);
        m->views[known] = properties_observe(&m->host);
    }
    return number;
}

static packet_number add_packet(struct moves *m, struct packet *packet)
{
    buffer_clear(&m->encoded);
    encode_packet(packet, &m->encoded);
    const uint32_t known = m->packets.count;
    const uint32_t number = pool_add(&m->packets, buffer_bytes(&m->encoded));
    require_room(number <= UINT16_MAX);
    if (number > known) {
        ARRAY_MAKE_ROOM(m->decoded_packets, known, m->decoded_packets_capacity, CAPACITY_MIN);
        m->decoded_packets[known] = *packet;
    }
    return (packet_number)number;
}

host_number moves_start_host(struct moves *m, raft_id id)
{
    host_close(&m->host);
    host_init(&m->host, id);
    return add_host(m);
}

static struct move compute_move(struct moves *m, host_number from, struct action action)
{
    struct output *out = &m->output;
    out->sent_count = 0;
    out->reads_count = 0;
    decode_host(pool_get(&m->hosts, from), &m->host);
    const bool is_delivery = action.kind == ACTION_DELIVER;
    const struct packet *packet = is_delivery ? moves_packet(m, action.argument) : NULL;
    if (!perform_action(&m->host, action, packet, out)) {
        return (struct move){0};
    }
    struct move move = {.violation = properties_check_host(&m->host, out)};
    if (move.violation != NULL) {
        return move;
    }
    move.sent_lo = m->sent_count;
    for (uint32_t i = 0; i < out->sent_count; i++) {
        ARRAY_MAKE_ROOM(m->sent, m->sent_count, m->sent_capacity, CAPACITY_MIN);
        m->sent[m->sent_count++] = add_packet(m, &out->sent[i]);
    }
    move.sent_hi = m->sent_count;
    move.host = add_host(m);
    return move;
}

/* ---- Assertions ------------------------------------------------------------------------------ */

/* During a move, a failed assertion is a violation that needs a trace like any other. The linker
 * redirects assert_failed() to the wrapper, which abandons the move. */
static jmp_buf abandon_move;
static bool is_moving;
static char failed_assertion[256];

_Noreturn void __real_assert_failed(const char *condition, const char *file, int line);
_Noreturn void __wrap_assert_failed(const char *condition, const char *file, int line);

void __wrap_assert_failed(const char *condition, const char *file, int line)
{
    if (!is_moving) {
        __real_assert_failed(condition, file, line);
    }
    snprintf(failed_assertion, sizeof failed_assertion, "%s:%d: assertion failed: %s", file, line,
             condition);
    longjmp(abandon_move, 1);
}

static struct move try_move(struct moves *m, host_number from, struct action action)
{
    if (setjmp(abandon_move) != 0) {
        is_moving = false;
        return (struct move){.violation = failed_assertion};
    }
    is_moving = true;
    const struct move move = compute_move(m, from, action);
    is_moving = false;
    return move;
}

/* ---- Interface ------------------------------------------------------------------------------- */

struct move moves_find(struct moves *m, host_number from, struct action action)
{
    const struct {
        host_number from;
        struct action action;
    } key = {from, action};
    const uint32_t known = m->keys.count;
    const uint32_t number = pool_add(&m->keys, bytes_of(&key, sizeof key));
    if (number > known) {
        ARRAY_MAKE_ROOM(m->results, known, m->results_capacity, CAPACITY_MIN);
        m->results[known] = try_move(m, from, action);
    }
    return m->results[number - 1];
}

void moves_narrate(struct moves *m, host_number from, struct action action, struct buffer *out)
{
    m->output.narration = out;
    try_move(m, from, action);
    m->output.narration = NULL;
}

void moves_close(struct moves *m)
{
    pool_close(&m->hosts);
    pool_close(&m->packets);
    pool_close(&m->keys);
    free(m->views);
    free(m->decoded_packets);
    free(m->results);
    free(m->sent);
    host_close(&m->host);
    buffer_close(&m->encoded);
}
