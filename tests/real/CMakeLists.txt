# Every *.py here is one test on real processes; it is given the binary. They mostly wait, so one of them may
# run beside something else; but those that measure how long something takes run alone.
set(mind_the_time attack clients http_clients planned_stop scripts)
# These wait for seconds at a time, and mind nobody: one of them may run beside one of the others.
set(patient etcd hosts)
file(GLOB real_tests CONFIGURE_DEPENDS *.py)
foreach(source ${real_tests})
    get_filename_component(name ${source} NAME_WE)
    add_test(NAME real/${name} COMMAND python3 ${source} $<TARGET_FILE:moonkeeper>)
    # COST: they begin first, so that there is something to run beside.
    set_tests_properties(real/${name} PROPERTIES TIMEOUT 600 RESOURCE_LOCK real COST 100 LABELS real
                                                 SKIP_RETURN_CODE 77)
    if(name IN_LIST patient)
        set_tests_properties(real/${name} PROPERTIES RESOURCE_LOCK patient COST 200)
    endif()
    if(name IN_LIST mind_the_time)
        set_tests_properties(real/${name} PROPERTIES RUN_SERIAL TRUE)
    endif()
endforeach()

# In the test run only so long that all of it happens; ten minutes by hand, before an issue is closed.
set_property(TEST real/soak PROPERTY ENVIRONMENT MK_SOAK_SECONDS=15)
# Under a sanitizer each kill takes three times as long: fewer, for it looks for something else.
if(MK_SANITIZE)
    set_property(TEST real/kill9 PROPERTY ENVIRONMENT MK_KILLS=30)
endif()

# Scenarios that name the mode "real", on real processes. They wait for nine tenths of their time: so four at a time.
# What they await may come late then, or on a slow machine: it is enough that it comes.
add_test(NAME real/scenarios COMMAND moonkeeper test ${CMAKE_SOURCE_DIR}/tests/scenarios --real --jobs 4 --patience 4
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR}) # from where they name their scripts
set_tests_properties(real/scenarios PROPERTIES TIMEOUT 900 RUN_SERIAL TRUE LABELS real)
