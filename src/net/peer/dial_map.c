#include "net/peer/dial_map.h"

#include <string.h>

/* Adds one entry of the form "name=address". The map is zeroed, which terminates the copied
 * strings. */
static enum err add_override(struct dial_map *m, const char *text, size_t size,
                             struct errmsg *errmsg)
{
    const char *equals = memchr(text, '=', size);
    size_t name_size = equals != NULL ? (size_t)(equals - text) : 0;
    size_t address_size = equals != NULL ? size - name_size - 1 : 0;
    if (name_size == 0 || name_size > HANDSHAKE_NAME_MAX || address_size >= ADDRESS_TEXT_MAX ||
        m->count == RAFT_MEMBERS_MAX) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid address override \"%.*s\"; expected n2=host:port", (int)size,
                          text);
    }
    memcpy(m->at[m->count].name, text, name_size);
    memcpy(m->at[m->count].address, equals + 1, address_size);
    struct address parsed;
    enum err e = address_parse(m->at[m->count].address, 0, &parsed, errmsg);
    if (e == ERR_OK) {
        m->count++;
    }
    return e;
}

enum err dial_map_parse(const char *text, struct dial_map *out, struct errmsg *errmsg)
{
    *out = (struct dial_map){0};
    while (*text != 0) {
        size_t size = strcspn(text, ",");
        enum err e = add_override(out, text, size, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        text += size;
        if (*text == ',') {
            text++;
        }
    }
    return ERR_OK;
}

const char *dial_map_address(const struct dial_map *m, const char *name, const char *address)
{
    for (uint32_t i = 0; m != NULL && i < m->count; i++) {
        if (strcmp(m->at[i].name, name) == 0) {
            return m->at[i].address;
        }
    }
    return address;
}
