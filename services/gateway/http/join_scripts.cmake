# Concatenates the scripts in INPUTS into OUTPUT, without the block comments that begin a line.
foreach(input ${INPUTS})
  file(READ ${input} script)
  string(REGEX REPLACE "\n */\\*[^*]*\\*+([^*/][^*]*\\*+)*/" "" script "\n${script}")
  string(APPEND module "${script}")
endforeach()
file(WRITE ${OUTPUT} "${module}")
