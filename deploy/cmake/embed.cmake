# Compiles the concatenated contents of one or more files into a target, as `const uint8_t NAME[]`
# and `const size_t NAME_size`. The block comments that begin a line are removed from JavaScript.
#
# The data is converted to C because an assembly file lacks the ELF notes for branch protection, and
# the linker disables that protection for the whole program if any object file lacks them.
function(nk_embed target name)
  set(source ${CMAKE_CURRENT_BINARY_DIR}/${name}.c)
  add_custom_command(OUTPUT ${source}
    COMMAND ${CMAKE_COMMAND} -DNAME=${name} "-DINPUTS=${ARGN}" -DOUTPUT=${source}
      -P ${CMAKE_CURRENT_FUNCTION_LIST_FILE}
    DEPENDS ${ARGN} ${CMAKE_CURRENT_FUNCTION_LIST_FILE}
    WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR} VERBATIM)
  target_sources(${target} PRIVATE ${source})
endfunction()

if(CMAKE_SCRIPT_MODE_FILE)
  foreach(input ${INPUTS})
    if(input MATCHES "\\.js$")
      file(READ ${input} script)
      string(REGEX REPLACE "\n */\\*[^*]*\\*+([^*/][^*]*\\*+)*/" "" script "\n${script}")
      string(HEX "${script}" part)
    else()
      file(READ ${input} part HEX)
    endif()
    string(APPEND digits ${part})
  endforeach()
  string(REGEX REPLACE ".." "0x\\0,\n" bytes ${digits})
  file(WRITE ${OUTPUT} "#include <stddef.h>\n#include <stdint.h>\n"
    "const uint8_t ${NAME}[] = {\n${bytes}};\nconst size_t ${NAME}_size = sizeof ${NAME};\n")
endif()
