# The bounded model checker.
add_library(raft_model OBJECT bounds.c host.c perform.c)
target_link_libraries(raft_model PRIVATE mk_raft mk_base)
