#!/usr/bin/env bash
# Completion of Nodebake's doit, for bash. Without candidates, bash completes file names.
_nodebake_doit() {
  local line=${COMP_LINE:0:COMP_POINT}
  local word=${line##* }
  mapfile -t COMPREPLY < <("${1/#\~/$HOME}" --complete "$line" 2>/dev/null </dev/null)
  # bash replaces only $2, the part of the word after the last ":" or "=".
  COMPREPLY=("${COMPREPLY[@]#"${word%"$2"}"}")
  if [[ ${COMPREPLY[0]-} == *[:=] ]]; then
    compopt -o nospace
  fi
}
complete -o default -F _nodebake_doit doit
