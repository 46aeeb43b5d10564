#include "scenario/repeated_errors.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/match.h"

/* A timeline truncates long lines, so two repetitions of an error can end at different points if
 * their numbers differ in length. KEY_BYTES is small enough for a key to end before either
 * point. */
enum { KEY_BYTES = 300, INDENT = 16 };

static const char traceback_field[] = " traceback=\"stack traceback:";

struct line {
    const char *text;
    char key[KEY_BYTES];     /* equal for the repetitions of an error; empty for other events */
    uint32_t repeats;        /* number of later lines with the same key */
    const char *last_repeat; /* text of the last of those */
};

/* Skips a word and the spaces around it. */
static const char *skip_word(const char *text)
{
    text += strspn(text, " ");
    text += strcspn(text, " ");
    return text + strspn(text, " ");
}

/* The key of an error is its text up to the traceback, without digits except in line numbers. */
static void set_key(struct line *line)
{
    const char *at = skip_word(skip_word(line->text)); /* the time and the node */
    const bool is_error = string_starts_with(at, "script: error ") ||
                          string_starts_with(at, "script: warn ") ||
                          string_starts_with(at, "error "); /* on a real node */
    if (!is_error) {
        return;
    }
    /* True if the last character other than a digit was the colon of ".lua:". */
    bool is_source_line = false;
    size_t size = 0;
    for (; *at != 0 && size < KEY_BYTES - 1 && !string_starts_with(at, traceback_field); at++) {
        if (!isdigit((unsigned char)*at)) {
            is_source_line =
                size >= strlen(".lua") && string_starts_with(at - strlen(".lua"), ".lua:");
        } else if (!is_source_line) {
            continue;
        }
        line->key[size++] = *at;
    }
}

/* Returns the line with this key, or NULL. An empty key matches nothing. */
static struct line *find_error(struct line *lines, size_t count, const char *key)
{
    for (size_t i = 0; i < count && key[0] != 0; i++) {
        if (strcmp(lines[i].key, key) == 0) {
            return &lines[i];
        }
    }
    return NULL;
}

/* Appends the escaped frames of a traceback as lines. Returns the text after its closing quote. */
static const char *add_frames(const char *at, struct buffer *out)
{
    while (*at != 0 && *at != '"') {
        if (string_starts_with(at, "\\n\\t")) {
            buffer_add_format(out, "\n%*s", INDENT, "");
            at += strlen("\\n\\t");
            continue;
        }
        if (at[0] == '\\' && at[1] != 0) {
            at++;
        }
        buffer_add_u8(out, (uint8_t)*at++);
    }
    return *at == '"' ? at + 1 : at;
}

/* Appends a line, with its traceback moved behind the other fields, and its number of
 * repetitions. */
static void add_line(const struct line *line, struct buffer *out)
{
    const char *field = strstr(line->text, traceback_field);
    if (field == NULL) {
        buffer_add_format(out, "%s\n", line->text);
    } else {
        struct buffer frames = {0};
        const char *other_fields = add_frames(field + strlen(traceback_field), &frames);
        buffer_add_format(out, "%.*s%s%s\n", (int)(field - line->text), line->text, other_fields,
                          buffer_text(&frames));
        buffer_close(&frames);
    }
    if (line->repeats > 0) {
        const char *time = line->last_repeat + strspn(line->last_repeat, " ");
        buffer_add_format(out, "%*s(%u times until %.*s, counting all nodes)\n", INDENT, "",
                          line->repeats + 1, (int)strcspn(time, " "), time);
    }
}

void repeated_errors_fold(struct buffer *timeline)
{
    char *copy = alloc_string(buffer_text(timeline)), *rest = NULL;
    struct line *lines = NULL;
    size_t count = 0, capacity = 0;
    for (char *text = strtok_r(copy, "\n", &rest); text != NULL;
         text = strtok_r(NULL, "\n", &rest)) {
        struct line line = {.text = text};
        set_key(&line);
        struct line *first = find_error(lines, count, line.key);
        if (first != NULL) {
            first->repeats++;
            first->last_repeat = text;
        } else {
            ARRAY_MAKE_ROOM(lines, count, capacity, 64);
            lines[count++] = line;
        }
    }
    buffer_clear(timeline);
    for (size_t i = 0; i < count; i++) {
        add_line(&lines[i], timeline);
    }
    free(lines);
    free(copy);
}
