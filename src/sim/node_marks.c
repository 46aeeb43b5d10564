#include "sim/node_marks.h"

#include <string.h>

#include "wire/view.h"
#include "wire/writer.h"

void node_marks_close(struct node_marks *marks)
{
    buffer_close(&marks->states);
    buffer_close(&marks->logs);
}

static void add_mark(struct buffer *out, struct node_mark_at at, const char *kind, const char *text,
                     uint64_t term)
{
    write_array(out, 5);
    write_u64(out, at.time_us);
    write_u64(out, at.node);
    write_text(out, kind);
    write_text(out, text);
    write_u64(out, term);
}

void node_marks_add_up(struct node_marks *marks, struct node_mark_at at)
{
    if (marks != NULL) {
        add_mark(&marks->states, at, "up", "", 0);
    }
}

void node_marks_add_down(struct node_marks *marks, struct node_mark_at at, const char *reason)
{
    if (marks != NULL) {
        add_mark(&marks->states, at, "down", reason, 0);
    }
}

void node_marks_add_log(struct node_marks *marks, struct node_mark_at at, const char *line)
{
    if (marks != NULL) {
        add_mark(&marks->logs, at, "log", line, 0);
    }
}

void node_marks_add_event(struct node_marks *marks, struct node_mark_at at, const char *name,
                          uint64_t term, struct bytes fields)
{
    if (marks != NULL && strcmp(name, "role_change") == 0) {
        char role[32], reason[32];
        add_mark(&marks->states, at, view_text(fields, "to", role, sizeof role),
                 view_text(fields, "reason", reason, sizeof reason), term);
    }
}
