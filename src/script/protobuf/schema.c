#include "script/protobuf/schema.h"

/* Defined in the generated code. The codecs use none of its message structures. */
extern const ProtobufCServiceDescriptor etcdserverpb__kv__descriptor,
    etcdserverpb__watch__descriptor, etcdserverpb__lease__descriptor,
    etcdserverpb__cluster__descriptor, etcdserverpb__maintenance__descriptor,
    etcdserverpb__auth__descriptor, etcdserverpb__lock__descriptor,
    etcdserverpb__election__descriptor, etcdserverpb__health__descriptor;

const ProtobufCServiceDescriptor *const protobuf_services[] = {
    &etcdserverpb__kv__descriptor,          &etcdserverpb__watch__descriptor,
    &etcdserverpb__lease__descriptor,       &etcdserverpb__cluster__descriptor,
    &etcdserverpb__maintenance__descriptor, &etcdserverpb__auth__descriptor,
    &etcdserverpb__lock__descriptor,        &etcdserverpb__election__descriptor,
    &etcdserverpb__health__descriptor,      NULL,
};
