/* Human-readable record of recent events, printed after a failure or streamed live.
 *
 * Recording only copies structs into a ring buffer; text is formatted on demand. */
#ifndef MK_SIM_TIMELINE_H
#define MK_SIM_TIMELINE_H

#include <stdint.h>

#include "base/bytes.h"
#include "raft/raft.h"

struct timeline;

/* Creates a timeline. live, if not NULL, is called with each new line. */
struct timeline *timeline_new(void (*live)(void *ctx, const char *line), void *ctx);
/* Accepts NULL. */
void timeline_free(struct timeline *t);

enum { TIMELINE_WORLD = UINT32_MAX }; /* pseudo-host for cluster-wide events */

struct timeline_at {
    uint64_t time_us;
    uint32_t host;
};

/* Records a Raft step and the resulting state. */
void timeline_step(struct timeline *t, struct timeline_at at, const struct raft_event *event,
                   const struct raft_effects *effects, const struct raft *core);
/* Records a free-form event such as a fault, start or exit, truncated to TIMELINE_NOTE_MAX
 * bytes. */
enum { TIMELINE_NOTE_MAX = 400 };
void timeline_note(struct timeline *t, struct timeline_at at, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Replaces the live callback. */
void timeline_set_live(struct timeline *t, void (*live)(void *ctx, const char *line), void *ctx);

/* Records only leadership changes instead of all Raft steps. This level of detail is intended for
 * script authors. It has no effect while there is a live callback. */
void timeline_for_scripts(struct timeline *t);

/* Appends the last lines_max lines, oldest first. Idle heartbeats are collapsed into a count. */
void timeline_print(const struct timeline *t, uint32_t lines_max, struct buffer *out);

#endif
