# Completion of Nodebake's doit, for zsh. Without candidates, zsh completes file names.
_nodebake_doit() {
  local -a candidates
  candidates=(${(f)"$(${~words[1]} --complete "${words[1,CURRENT-1]} $PREFIX" 2>/dev/null </dev/null)"})
  if (( ! $#candidates )); then
    compset -P 1 '*='
    _files
    return
  fi
  compadd -Q -S '' -- ${(M)candidates:#*[:=]}
  compadd -Q -- ${candidates:#*[:=]}
  return 0
}
(( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
compdef _nodebake_doit doit
