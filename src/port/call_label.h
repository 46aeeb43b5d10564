/* Names a call of a script for the health report, in case the call blocks. */
#ifndef MK_PORT_CALL_LABEL_H
#define MK_PORT_CALL_LABEL_H

enum { CALL_LABEL_APP_BYTES = 64, CALL_LABEL_TEXT_BYTES = 512 };

struct call_label {
    char app[CALL_LABEL_APP_BYTES];
    char text[CALL_LABEL_TEXT_BYTES]; /* Such as "fs.read /srv/ids", without secrets. */
};

#endif
