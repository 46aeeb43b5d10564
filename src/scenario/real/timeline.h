/* Timeline of a real cluster, merging node logs and test actions. Log lines arrive through pipes
 * with a delay, so they are ordered by their own timestamps. */
#ifndef MK_SCENARIO_REAL_TIMELINE_H
#define MK_SCENARIO_REAL_TIMELINE_H

#include <stdint.h>

#include "base/bytes.h"

struct real_timeline;

/* Creates a timeline whose origin is the wall-clock time wall_ms. */
struct real_timeline *real_timeline_new(int64_t wall_ms);
/* Accepts NULL. */
void real_timeline_free(struct real_timeline *t);
/* Sets a callback that receives each new line in the order of arrival. NULL disables it. */
void real_timeline_set_live(struct real_timeline *t, void (*live)(void *ctx, const char *line),
                            void *ctx);

/* Records a test action. Node 0 means the whole cluster. */
void real_timeline_note(struct real_timeline *t, uint64_t time_us, uint32_t node,
                        const char *format, ...) __attribute__((format(printf, 4, 5)));
/* Records a line of node output (logfmt or free-form) that was read at time_us. */
void real_timeline_log(struct real_timeline *t, uint64_t time_us, uint32_t node, const char *line);

/* Appends the last lines_max lines, e.g. "1.234567 n2 info ready peer=...". */
void real_timeline_print(const struct real_timeline *t, uint32_t lines_max, struct buffer *out);

#endif
