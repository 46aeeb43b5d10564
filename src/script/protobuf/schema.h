/* The services that are compiled into the program from etcd.proto. */
#ifndef MK_SCRIPT_PROTOBUF_SCHEMA_H
#define MK_SCRIPT_PROTOBUF_SCHEMA_H

#include <protobuf-c/protobuf-c.h>

enum {
    PROTOBUF_DEPTH_MAX = 24,       /* maximum message nesting depth, like JSON_DEPTH_MAX */
    PROTOBUF_VALUES_MAX = 1 << 14, /* field values in a decoded message, at all levels */
};

/* NULL-terminated. */
extern const ProtobufCServiceDescriptor *const protobuf_services[];

#endif
