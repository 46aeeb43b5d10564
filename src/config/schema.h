/* Schema of node settings.
 *
 * To add a setting, add a field to struct config and a row in schema.c. The row drives
 * parsing, defaults, range checks, reload reporting, `moonkeeper help config` and the reference
 * documentation. */
#ifndef MK_CONFIG_SCHEMA_H
#define MK_CONFIG_SCHEMA_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct config;

enum setting_kind {
    SETTING_TEXT,    /* char * */
    SETTING_ADDRESS, /* char *; NULL if disabled */
    SETTING_NAMES,   /* list of strings, stored as a space-separated char * */
    SETTING_BOOL,    /* bool */
    SETTING_INTEGER, /* uint64_t from min to max */
    SETTING_RANGE,   /* { min, max }: two adjacent uint64_t */
    SETTING_GROUP,   /* nested table, stored in the same struct */
    SETTING_LIST,    /* list of tables: array pointer and uint32_t count */
    SETTING_DATA,    /* any table: struct buffer, MessagePack */
};

struct setting {
    const char *key;
    enum setting_kind kind;
    size_t offset;   /* Offset of the struct field. */
    const char *def; /* Default value as a Lua expression, or NULL. */
    const char *help;
    int64_t min, max; /* Bounds on the value or, for lists, the length. */
    bool required;
    bool is_secret; /* TEXT: can contain a credential, so diagnostics omit the value. */
    bool is_flag; /* Also settable by flag or environment variable (TEXT, ADDRESS and BOOL only). */
    bool simulated; /* Supported by simulated nodes and t.cluster. */

    const struct setting *settings; /* GROUP, LIST: children, terminated by a NULL key. */
    size_t count_offset;            /* LIST: offset of the count. */
    size_t element_size;            /* LIST */
    bool appends;                   /* LIST: overlays append instead of replacing. */
};

/* Terminated by a row with a NULL key. */
extern const struct setting config_schema[];

/* Frees the setting's value in object, which is the struct that its offset refers to. */
void setting_close(const struct setting *s, void *object);
void settings_close(const struct setting *settings, void *object);
/* Returns true if the setting has the same value in the objects a and b. */
bool setting_equal(const struct setting *s, const void *a, const void *b);

/* Returns the setting's field in object. setting_value() is the same for a constant object. */
static inline void *setting_member(const struct setting *s, void *object)
{
    return (char *)object + s->offset;
}

static inline const void *setting_value(const struct setting *s, const void *object)
{
    return (const char *)object + s->offset;
}

/* Returns the field of object that counts the elements of a LIST. */
static inline uint32_t *setting_count(const struct setting *s, void *object)
{
    return (uint32_t *)(void *)((char *)object + s->count_offset);
}

#endif
