/* Settings that a command-line flag or an environment variable can override. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "config/config.h"
#include "config/schema.h"

enum { FLAGS_MAX = 64 };

struct flags {
    struct flag {
        char name[CONFIG_FLAG_MAX]; /* includes the group, as in "log_level" */
        const struct setting *setting;
    } at[FLAGS_MAX];
    unsigned count;
};

/* Appends the flags among the settings and their groups, in the order of the schema. */
static void add_flags(const struct setting *settings, const char *prefix, struct flags *out)
{
    for (const struct setting *s = settings; s->key != NULL; s++) {
        if (s->kind == SETTING_GROUP) {
            char group_prefix[CONFIG_FLAG_MAX];
            snprintf(group_prefix, sizeof group_prefix, "%s_", s->key);
            add_flags(s->settings, group_prefix, out);
        } else if (s->is_flag) {
            ASSERT(out->count < FLAGS_MAX);
            struct flag *flag = &out->at[out->count++];
            snprintf(flag->name, sizeof flag->name, "%s%s", prefix, s->key);
            flag->setting = s;
        }
    }
}

/* Returns the setting of the flag with this name, or NULL. */
static const struct setting *find_flag(const char *name)
{
    struct flags flags = {0};
    add_flags(config_schema, "", &flags);
    for (unsigned i = 0; i < flags.count; i++) {
        if (strcmp(flags.at[i].name, name) == 0) {
            return flags.at[i].setting;
        }
    }
    return NULL;
}

bool config_flag(unsigned i, char out[CONFIG_FLAG_MAX])
{
    struct flags flags = {0};
    add_flags(config_schema, "", &flags);
    if (i >= flags.count) {
        return false;
    }
    memcpy(out, flags.at[i].name, CONFIG_FLAG_MAX);
    return true;
}

static enum err set_bool(bool *member, const char *key, const char *value, struct errmsg *errmsg)
{
    bool is_true = strcmp(value, "true") == 0 || strcmp(value, "1") == 0;
    if (!is_true && strcmp(value, "false") != 0 && strcmp(value, "0") != 0) {
        return err_format(errmsg, ERR_INVALID, "%s must be true or false, not \"%s\"", key, value);
    }
    *member = is_true;
    return ERR_OK;
}

enum err config_set(struct config *c, const char *key, const char *value, struct errmsg *errmsg)
{
    const struct setting *s = find_flag(key);
    if (s == NULL) {
        return err_format(errmsg, ERR_NOT_FOUND, "unknown setting \"%s\"", key);
    }
    if (s->kind == SETTING_BOOL) {
        return set_bool(setting_member(s, c), key, value, errmsg);
    }
    char **text = setting_member(s, c);
    free(*text);
    const bool is_off = s->kind == SETTING_ADDRESS && strcmp(value, "off") == 0;
    *text = is_off ? NULL : alloc_string(value);
    return ERR_OK;
}
