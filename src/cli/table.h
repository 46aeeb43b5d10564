/* Text tables with automatically sized columns. */
#ifndef MK_CLI_TABLE_H
#define MK_CLI_TABLE_H

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>

enum { TABLE_COLUMNS_MAX = 16 };

struct table;

enum table_style { TABLE_PLAIN, TABLE_GOOD, TABLE_WARN, TABLE_BAD, TABLE_DIM };

/* Creates a table from '|'-separated headings. A '>' prefix right-aligns the column. */
struct table *table_new(const char *headings, bool color);
void table_free(struct table *t);

/* Appends a cell, starting a new row when the current row is full. A very long text is truncated,
 * and control characters are escaped. */
void table_cell(struct table *t, enum table_style style, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
/* Prints the table. The last row may be incomplete. */
void table_print(const struct table *t, FILE *out);

#endif
