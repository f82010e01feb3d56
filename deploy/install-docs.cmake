# Runs at install time, after the manual has been copied to DOCS. Links to the source tree would be
# broken in the installed pages, so each one is replaced with its text and the path of its target.
file(GLOB pages "${DOCS}/*/*.md")
foreach(page IN LISTS pages)
  file(READ "${page}" text)
  string(REGEX REPLACE "\\[([^]]+)\\]\\(\\.\\./\\.\\./\\.\\./([^)#]+)[^)]*\\)"
    "\\1 (`\\2` in the source tree)" text "${text}")
  file(WRITE "${page}" "${text}")
endforeach()
