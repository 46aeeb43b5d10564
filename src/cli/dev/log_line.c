#include "cli/dev/log_line.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/match.h"
#include "cli/output.h"
#include "lua/json.h"

struct field {
    struct buffer key;
    struct buffer json; /* The value, encoded as JSON. */
    struct buffer text; /* Empty unless the value is a string. */
    bool is_string;
};

struct log_line {
    struct field *fields;
    uint32_t count;
};

/* Returns the first match, because a script's fields follow the node's and may repeat their keys. */
static struct field *find_field(const struct log_line *line, const char *key)
{
    for (uint32_t i = 0; i < line->count; i++) {
        if (strcmp(buffer_text(&line->fields[i].key), key) == 0) {
            return &line->fields[i];
        }
    }
    return NULL;
}

static enum err read_fields(struct bytes map, struct log_line *line)
{
    struct reader r = reader_of(map);
    line->count = read_map(&r);
    line->fields = alloc_zeroed(line->count, sizeof *line->fields);
    for (uint32_t i = 0; i < line->count; i++) {
        struct field *field = &line->fields[i];
        buffer_add_bytes(&field->key, read_str(&r, SIZE_MAX));
        /* The value is read twice. The first read uses a copy of the reader, because it fails for
         * anything but a string. */
        struct reader value = r;
        field->is_string = reader_peek(&value) == WIRE_STR;
        buffer_add_bytes(&field->text, read_str(&value, SIZE_MAX));
        enum err e = json_from_msgpack(read_raw(&r), NULL, &field->json, NULL);
        if (e != ERR_OK) {
            return e;
        }
    }
    return reader_end(&r);
}

struct log_line *log_line_parse(const char *text)
{
    struct buffer map = {0};
    struct json_parser parser;
    json_parser_init(&parser, bytes_of_string(text), &map);
    parser.checked_keys_max = 0; /* Accept duplicate keys. */
    enum err e = ERR_OK;
    bool is_done = false;
    while (e == ERR_OK && !is_done) {
        e = json_parser_step(&parser, JSON_BYTES_MAX, &is_done, NULL);
    }
    json_parser_close(&parser);

    struct log_line *line = NEW(struct log_line);
    if (e == ERR_OK) {
        e = read_fields(buffer_bytes(&map), line);
    }
    buffer_close(&map);
    const struct field *message = find_field(line, "msg");
    if (e != ERR_OK || message == NULL || !message->is_string) {
        log_line_free(line);
        return NULL;
    }
    return line;
}

void log_line_free(struct log_line *line)
{
    if (line == NULL) {
        return;
    }
    for (uint32_t i = 0; i < line->count; i++) {
        buffer_close(&line->fields[i].key);
        buffer_close(&line->fields[i].json);
        buffer_close(&line->fields[i].text);
    }
    free(line->fields);
    free(line);
}

const char *log_line_text(const struct log_line *line, const char *key)
{
    struct field *field = find_field(line, key);
    return field != NULL ? buffer_text(&field->text) : "";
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

/* Prints a plain string as it is, and any other value as JSON. */
static void print_value(struct field *field, FILE *out)
{
    bool plain = is_plain(buffer_text(&field->text));
    output_text(out, buffer_bytes(plain ? &field->text : &field->json));
}

bool log_line_is_notable(const struct log_line *line, const char *const *messages)
{
    static const char *const levels[] = {"warn", "error", NULL};
    return find_field(line, "app") != NULL ||
           is_one_of(bytes_of_string(log_line_text(line, "level")), levels) ||
           is_one_of(bytes_of_string(log_line_text(line, "msg")), messages);
}

/* Prints one indented line per stack frame of a Lua traceback, in which frames start with a tab.
 * Omits the heading and the frames of unnamed C functions. */
static void print_traceback(const char *text, const char *dim, const char *off, FILE *out)
{
    while (*text != 0) {
        size_t size = strcspn(text, "\n");
        const char *call = text + strspn(text, "\t");
        if (*text == '\t' && strncmp(call, "[C]: in ?", strlen("[C]: in ?")) != 0) {
            fprintf(out, "%s    ", dim);
            output_text(out, bytes_of(call, size - (size_t)(call - text)));
            fprintf(out, "%s\n", off);
        }
        text += size;
        if (*text == '\n') {
            text++;
        }
    }
}

/* Prints the level of a warning or an error, and no other level. */
static void print_level(const char *level, bool color, FILE *out)
{
    const bool is_error = strcmp(level, "error") == 0;
    if (!is_error && strcmp(level, "warn") != 0) {
        return;
    }
    if (color) {
        fprintf(out, "%s%s\033[0m ", is_error ? "\033[31m" : "\033[33m", level);
    } else {
        fprintf(out, "%s ", level);
    }
}

void log_line_print(const struct log_line *line, const char *node, const char *name_color,
                    const char *const *omitted, FILE *out)
{
    /* These fields have their own places, and are not printed as key=value. */
    static const char *const placed[] = {"ts", "level", "msg", "node", "traceback", NULL};
    bool color = name_color != NULL;
    const char *dim = color ? "\033[2m" : "", *off = color ? "\033[0m" : "";
    const char *time = log_line_text(line, "ts");
    if (strlen(time) > strlen("YYYY-MM-DDT")) {
        time += strlen("YYYY-MM-DDT");
    }
    const int time_width = (int)strlen("hh:mm:ss.mmm");
    fprintf(out, "%s%.*s%s %s%s%s ", dim, time_width, time, off, color ? name_color : "", node,
            off);
    print_level(log_line_text(line, "level"), color, out);
    output_text(out, buffer_bytes(&find_field(line, "msg")->text));
    for (uint32_t i = 0; i < line->count; i++) {
        const char *key = buffer_text(&line->fields[i].key);
        if (!is_one_of(bytes_of_string(key), placed) && !is_one_of(bytes_of_string(key), omitted)) {
            fprintf(out, " %s", dim);
            output_text(out, bytes_of_string(key));
            fprintf(out, "=%s", off);
            print_value(&line->fields[i], out);
        }
    }
    fputc('\n', out);
    print_traceback(log_line_text(line, "traceback"), dim, off, out);
}
