# Compiles etcd.proto to protobuf-c descriptors and adds them to mk_script.
find_program(PROTOC NAMES protoc-c protoc REQUIRED)
set(generated ${CMAKE_BINARY_DIR}/generated)
add_custom_command(
    OUTPUT ${generated}/etcd.pb-c.c ${generated}/etcd.pb-c.h
    COMMAND ${PROTOC} --proto_path=${CMAKE_CURRENT_LIST_DIR} --c_out=${generated} etcd.proto
    DEPENDS ${CMAKE_CURRENT_LIST_DIR}/etcd.proto
    VERBATIM)
file(MAKE_DIRECTORY ${generated})
target_sources(mk_script PRIVATE ${generated}/etcd.pb-c.c)
set_source_files_properties(${generated}/etcd.pb-c.c PROPERTIES COMPILE_OPTIONS -w)
