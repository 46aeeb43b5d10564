#include "cli/dev/log_line.h"

#include <jansson.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "cli/output.h"

struct log_line {
    json_t *object;
};

struct log_line *log_line_parse(const char *text)
{
    json_t *json = json_loads(text, JSON_ALLOW_NUL, NULL);
    if (!json_is_object(json) || !json_is_string(json_object_get(json, "msg"))) {
        json_decref(json);
        return NULL;
    }
    struct log_line *line = NEW(struct log_line);
    line->object = json;
    return line;
}

void log_line_free(struct log_line *line)
{
    if (line != NULL) {
        json_decref(line->object);
        free(line);
    }
}

const char *log_line_text(const struct log_line *line, const char *key)
{
    const char *text = json_string_value(json_object_get(line->object, key));
    return text != NULL ? text : "";
}

/* Returns true if text needs no quoting. */
static bool is_plain(const char *text)
{
    const char *c = text;
    while ((unsigned char)*c > ' ' && *c != '"' && *c != '=' && *c != 0x7f) {
        c++;
    }
    return c > text && *c == 0;
}

static void print_value(const json_t *value, FILE *out)
{
    const char *text = json_string_value(value);
    if (text != NULL && is_plain(text)) {
        output_text(out, bytes_of_string(text));
        return;
    }
    char *json = json_dumps(value, JSON_ENCODE_ANY | JSON_COMPACT);
    output_text(out, bytes_of_string(json != NULL ? json : "?"));
    free(json);
}

static void print_message(const json_t *message, FILE *out)
{
    output_text(out, bytes_of(json_string_value(message), json_string_length(message)));
}

static bool is_one_of(const char *key, const char *const *names)
{
    while (names != NULL && *names != NULL && strcmp(key, *names) != 0) {
        names++;
    }
    return names != NULL && *names != NULL;
}

/* Prints one indented line per stack frame. */
static void print_traceback(const char *text, const char *dim, const char *off, FILE *out)
{
    while (*text != 0) {
        size_t size = strcspn(text, "\n");
        const char *call = text + strspn(text, "\t");
        if (*text == '\t' && strncmp(call, "[C]: in ?", 9) != 0) {
            fprintf(out, "%s    ", dim);
            output_text(out, bytes_of(call, size - (size_t)(call - text)));
            fprintf(out, "%s\n", off);
        }
        text += size + (text[size] == '\n');
    }
}

void log_line_print(const struct log_line *line, const char *node, const char *name_color,
                    const char *const *omitted, FILE *out)
{
    static const char *const own[] = {"ts", "level", "msg", "node", "traceback", NULL};
    bool color = name_color != NULL;
    const char *ts = log_line_text(line, "ts"), *level = log_line_text(line, "level");
    const char *dim = color ? "\033[2m" : "", *off = color ? "\033[0m" : "";
    bool bad = strcmp(level, "error") == 0, severe = bad || strcmp(level, "warn") == 0;
    const char *level_color = !color ? "" : bad ? "\033[31m" : "\033[33m";

    fprintf(out, "%s%.12s%s %s%s%s ", dim, strlen(ts) > 11 ? ts + 11 : ts, off,
            color ? name_color : "", node, off);
    if (severe) {
        fprintf(out, "%s%s%s ", level_color, level, off);
    }
    print_message(json_object_get(line->object, "msg"), out);
    const char *key;
    json_t *value;
    json_object_foreach(line->object, key, value)
    {
        if (!is_one_of(key, own) && !is_one_of(key, omitted)) {
            fprintf(out, " %s", dim);
            output_text(out, bytes_of_string(key));
            fprintf(out, "=%s", off);
            print_value(value, out);
        }
    }
    fputc('\n', out);
    print_traceback(log_line_text(line, "traceback"), dim, off, out);
}
