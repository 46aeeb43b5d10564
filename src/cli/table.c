#include "cli/table.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/json_text.h"

struct cell {
    char *text;
    enum table_style style;
};

struct column {
    char heading[32];
    bool right;     /* aligned to the right */
    unsigned width; /* in characters, of the heading or the widest cell */
};

struct table {
    bool color;
    unsigned columns_count;
    struct column columns[TABLE_COLUMNS_MAX];
    struct cell *cells; /* row by row */
    size_t cells_count;
    size_t cells_capacity;
};

/* Returns the number of UTF-8 characters in text. */
static unsigned text_width(const char *text)
{
    unsigned width = 0;
    for (; *text != 0; text++) {
        const bool is_continuation = ((unsigned char)*text & 0xc0) == 0x80;
        if (!is_continuation) {
            width++;
        }
    }
    return width;
}

struct table *table_new(const char *headings, bool color)
{
    struct table *t = NEW(struct table);
    t->color = color;
    while (*headings != 0 && t->columns_count < TABLE_COLUMNS_MAX) {
        struct column *column = &t->columns[t->columns_count++];
        if (*headings == '>') {
            column->right = true;
            headings++;
        }
        size_t size = strcspn(headings, "|");
        snprintf(column->heading, sizeof column->heading, "%.*s", (int)size, headings);
        column->width = text_width(column->heading);
        headings += size;
        if (*headings == '|') {
            headings++;
        }
    }
    return t;
}

void table_free(struct table *t)
{
    for (size_t i = 0; i < t->cells_count; i++) {
        free(t->cells[i].text);
    }
    free(t->cells);
    free(t);
}

void table_cell(struct table *t, enum table_style style, const char *format, ...)
{
    char raw[512];
    va_list args;
    va_start(args, format);
    vsnprintf(raw, sizeof raw, format, args);
    va_end(args);
    struct buffer escaped = {0};
    text_add_printable(&escaped, bytes_of_string(raw), TEXT_ONE_LINE);
    const char *text = buffer_text(&escaped);
    ARRAY_MAKE_ROOM(t->cells, t->cells_count, t->cells_capacity, 16);
    unsigned width = text_width(text), column = (unsigned)(t->cells_count % t->columns_count);
    if (width > t->columns[column].width) {
        t->columns[column].width = width;
    }
    t->cells[t->cells_count++] = (struct cell){.text = alloc_string(text), .style = style};
    buffer_close(&escaped);
}

/* Prints a padded cell, followed by the column separator or the end of the line. */
static void print_cell(const struct table *t, unsigned column, const char *text,
                       const char *ansi_style, FILE *out)
{
    const int pad = (int)(t->columns[column].width - text_width(text));
    const bool right = t->columns[column].right, last = column + 1 == t->columns_count;
    if (right) {
        fprintf(out, "%*s", pad, "");
    }
    if (t->color && *ansi_style != 0) {
        fprintf(out, "%s%s\033[0m", ansi_style, text);
    } else {
        fputs(text, out);
    }
    if (!right && !last) {
        fprintf(out, "%*s", pad, "");
    }
    fputs(last ? "\n" : "  ", out);
}

void table_print(const struct table *t, FILE *out)
{
    ASSERT(t->columns_count > 0);
    static const char *const styles[] = {
        [TABLE_PLAIN] = "",       [TABLE_GOOD] = "\033[32m", [TABLE_WARN] = "\033[33m",
        [TABLE_BAD] = "\033[31m", [TABLE_DIM] = "\033[2m",
    };
    static const char bold[] = "\033[1m";
    for (unsigned i = 0; i < t->columns_count; i++) {
        print_cell(t, i, t->columns[i].heading, bold, out);
    }
    for (size_t i = 0; i < t->cells_count; i++) {
        print_cell(t, (unsigned)(i % t->columns_count), t->cells[i].text, styles[t->cells[i].style],
                   out);
    }
    if (t->cells_count % t->columns_count != 0) {
        fputc('\n', out);
    }
}
