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

struct table {
    bool color;
    unsigned columns;
    struct {
        char heading[32];
        bool right;
        unsigned width;
    } column[TABLE_COLUMNS_MAX];
    struct cell *cells;
    size_t cells_count;
    size_t capacity;
};

/* Returns the number of UTF-8 characters in text. */
static unsigned text_width(const char *text)
{
    unsigned width = 0;
    for (; *text != 0; text++) {
        width += ((unsigned char)*text & 0xc0) != 0x80;
    }
    return width;
}

struct table *table_new(const char *columns, bool color)
{
    struct table *t = NEW(struct table);
    t->color = color;
    while (*columns != 0 && t->columns < TABLE_COLUMNS_MAX) {
        size_t size = strcspn(columns, "|");
        bool right = *columns == '>';
        snprintf(t->column[t->columns].heading, sizeof t->column[0].heading, "%.*s",
                 (int)(size - right), columns + right);
        t->column[t->columns].right = right;
        t->column[t->columns].width = text_width(t->column[t->columns].heading);
        t->columns++;
        columns += size + (columns[size] == '|');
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
    ARRAY_MAKE_ROOM(t->cells, t->cells_count, t->capacity, 16);
    unsigned width = text_width(text), column = (unsigned)(t->cells_count % t->columns);
    if (width > t->column[column].width) {
        t->column[column].width = width;
    }
    t->cells[t->cells_count++] = (struct cell){.text = alloc_string(text), .style = style};
    buffer_close(&escaped);
}

static void print_cell(const struct table *t, unsigned column, const char *text, const char *style,
                       FILE *out)
{
    unsigned pad = t->column[column].width - text_width(text);
    bool last = column + 1 == t->columns;
    const char *off = t->color && *style != 0 ? "\033[0m" : "";
    fprintf(out, "%*s%s%s%s%*s", t->column[column].right ? (int)pad : 0, "", t->color ? style : "",
            text, off, t->column[column].right || last ? 0 : (int)pad, "");
    fputs(last ? "\n" : "  ", out);
}

void table_print(const struct table *t, FILE *out)
{
    ASSERT(t->columns > 0);
    static const char *const styles[] = {"", "\033[32m", "\033[33m", "\033[31m", "\033[2m"};
    for (unsigned i = 0; i < t->columns; i++) {
        print_cell(t, i, t->column[i].heading, "\033[1m", out);
    }
    for (size_t i = 0; i < t->cells_count; i++) {
        print_cell(t, (unsigned)(i % t->columns), t->cells[i].text, styles[t->cells[i].style], out);
    }
    if (t->cells_count % t->columns != 0) {
        fputc('\n', out);
    }
}
