# Golden traces of the Raft core. After an intentional change, run build/tests/traces/raft_traces
# --rewrite tests/traces/*.trace and review the diff.
add_executable(raft_traces traces.c cluster.c command.c)
target_link_libraries(raft_traces PRIVATE mk_raft mk_base)

file(GLOB traces CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.trace)
foreach(trace ${traces})
    get_filename_component(name ${trace} NAME_WE)
    add_test(NAME traces/${name} COMMAND raft_traces ${trace})
endforeach()
