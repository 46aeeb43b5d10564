# The bounded model checker.
add_library(raft_model OBJECT bounds.c encoding.c forget.c host.c perform.c pool.c properties.c)
target_link_libraries(raft_model PRIVATE mk_raft mk_base)
