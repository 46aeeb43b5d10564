#include "os/private_tmp.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

bool private_tmp_contains(const char *path, const char *mountinfo)
{
    struct statx info;
    if (statx(AT_FDCWD, path, 0, STATX_MNT_ID, &info) != 0 || (info.stx_mask & STATX_MNT_ID) == 0) {
        return false;
    }
    FILE *file = fopen(mountinfo, "re");
    if (file == NULL) {
        return false;
    }
    char *line = NULL, root[256];
    size_t capacity = 0;
    bool is_private = false;
    while (!is_private && getline(&line, &capacity, file) > 0) {
        /* The fourth field is the source of a bind mount; see proc_pid_mountinfo(5). */
        is_private = strtoull(line, NULL, 10) == info.stx_mnt_id &&
                     sscanf(line, "%*s %*s %*s %255s", root) == 1 &&
                     strstr(root, "/systemd-private-") != NULL;
    }
    free(line);
    fclose(file);
    return is_private;
}
