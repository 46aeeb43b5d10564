# Each Python file tests the Debian package on hosts that run systemd: ./do test --systemd
file(GLOB systemd_tests CONFIGURE_DEPENDS *.py)
list(FILTER systemd_tests EXCLUDE REGEX "/(automation|patching|patroni|upgrade)\\.py$") # These take several minutes; run them directly.
foreach(source ${systemd_tests})
    get_filename_component(name ${source} NAME_WE)
    add_test(NAME systemd/${name} COMMAND python3 ${source} $<TARGET_FILE:moonkeeper>)
    set_tests_properties(systemd/${name} PROPERTIES TIMEOUT 900 SKIP_RETURN_CODE 77 LABELS systemd PROCESSORS 2)
endforeach()
set_tests_properties(systemd/runner systemd/service PROPERTIES COST 100) # The longest tests start first.
