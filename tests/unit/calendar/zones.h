/* Test helpers that load the system's time zone files. */
#ifndef MK_TESTS_ZONES_H
#define MK_TESTS_ZONES_H

#include <stdio.h>
#include <stdlib.h>

#include "calendar/time_zone.h"

static inline void read_system_zone_file(const char *name, struct buffer *out)
{
    char path[256];
    snprintf(path, sizeof path, "/usr/share/zoneinfo/%s", name);
    FILE *file = fopen(path, "rb");
    if (file == NULL) {
        fail_msg("cannot read %s; install the tzdata package", path);
    }
    uint8_t *room = buffer_reserve(out, TIME_ZONE_FILE_MAX);
    out->size = fread(room, 1, TIME_ZONE_FILE_MAX, file);
    fclose(file);
}

/* The caller must free the returned zone. */
static inline struct time_zone *load_system_zone(const char *name)
{
    struct buffer file = {0};
    struct errmsg errmsg = {0};
    read_system_zone_file(name, &file);
    struct time_zone *zone = malloc(time_zone_size(buffer_bytes(&file)));
    if (time_zone_read(name, buffer_bytes(&file), zone, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    buffer_close(&file);
    return zone;
}

#endif
