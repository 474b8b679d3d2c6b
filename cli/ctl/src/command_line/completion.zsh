#compdef PROGRAM
# Zsh completion for PROGRAM. Without candidates, it completes file names.
_PROGRAM() {
  local -a candidates
  candidates=(${(f)"$(PROGRAM __complete "${(@Q)words[2,CURRENT]}" 2>/dev/null </dev/null)"})
  compadd -a candidates || { compset -P '--*='; _files; }
}
if [[ $funcstack[1] == _PROGRAM ]]; then _PROGRAM; else compdef _PROGRAM PROGRAM; fi
