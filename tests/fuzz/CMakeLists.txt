# Every fuzz_<name>.c defines LLVMFuzzerTestOneInput. Its seeds are in corpus/<name>/.
#
# With MK_FUZZ (requires clang), each target is a libFuzzer executable, which ./do fuzz runs.
# Otherwise, each target is a test that replays its corpus.
file(GLOB programs CONFIGURE_DEPENDS fuzz_*.c)
set(libraries mk_history_file mk_calendar mk_auth mk_sim mk_net mk_os mk_node mk_script mk_store mk_state mk_wire
              mk_raft mk_base)

if(MK_FUZZ)
    foreach(library ${libraries})
        get_target_property(type ${library} TYPE)
        if(type STREQUAL "STATIC_LIBRARY")
            target_compile_options(${library} PRIVATE -fsanitize=fuzzer-no-link)
        endif()
    endforeach()
endif()

foreach(source ${programs})
    get_filename_component(target ${source} NAME_WE)
    string(REPLACE "fuzz_" "" name ${target})
    add_executable(${target} ${source})
    set_property(TARGET ${target} PROPERTY LINK_DEPENDS_NO_SHARED ON) # See src/lua/embed.cmake.
    target_link_libraries(${target} PRIVATE ${libraries} PkgConfig::JANSSON)
    if(MK_FUZZ)
        target_compile_options(${target} PRIVATE -fsanitize=fuzzer)
        target_link_options(${target} PRIVATE -fsanitize=fuzzer)
    else()
        target_sources(${target} PRIVATE replay.c)
        add_test(NAME fuzz/${name} COMMAND ${target} ${CMAKE_CURRENT_SOURCE_DIR}/corpus/${name})
        set_tests_properties(fuzz/${name} PROPERTIES TIMEOUT ${unit_timeout})
    endif()
    list(APPEND targets ${target})
endforeach()
if(NOT MK_FUZZ)
    set_tests_properties(fuzz/machine_source fuzz/state_tables PROPERTIES LABELS slow)
endif()
if(targets)
    add_custom_target(fuzzers DEPENDS ${targets})
endif()
