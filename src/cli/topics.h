/* moonkeeper help TOPIC: reference text generated from declaration tables. The JSON output is used
 * to build parts of lua/reference/. */
#ifndef MK_CLI_TOPICS_H
#define MK_CLI_TOPICS_H

#include <stddef.h>

struct buffer;
struct cli;

/* Collects rows, each with a name, a detail (may be "") and a description. */
struct topic_rows;
void topic_row(struct topic_rows *rows, const char *name, const char *detail,
               const char *description);

struct topic {
    const char *name;
    const char *summary; /* one-line summary */
    void (*list)(struct topic_rows *rows);
    const char *legend; /* explanation of the tags in the rows, or NULL */
};
extern const struct topic topics[];
extern const size_t topics_count;

/* Returns the named topic, or NULL. */
const struct topic *topic_find(const char *name);
/* Appends the rows as a MessagePack array of [name, detail, description]. */
void topic_encode(const struct topic *topic, struct buffer *out);
/* Prints the topic as text or JSON, and returns the exit code. */
int topic_print(const struct cli *cli, const struct topic *topic);

#endif
