/* Compares two app configurations for the config_change event. */
#ifndef MK_SCRIPT_APPS_CONFIG_CHANGE_H
#define MK_SCRIPT_APPS_CONFIG_CHANGE_H

#include <stdint.h>

#include "base/bytes.h"

/* Appends the changed top-level keys to out as MessagePack strings, with added keys last, and
 * returns their count. before and after are MessagePack maps or empty. The hidden settings that
 * describe references are omitted; see lua/moonkeeper/util/names.lua. */
uint32_t config_change_keys(struct bytes before, struct bytes after, struct buffer *out);

#endif
