# The bounded model checker.
add_library(raft_model OBJECT bounds.c encoding.c forget.c host.c moves.c perform.c pool.c
                              properties.c world.c)
target_link_libraries(raft_model PRIVATE mk_raft mk_base)
