# Bash completion for PROGRAM. Without candidates, it completes file names.
_PROGRAM() {
  local words=() word candidate kept
  # Bash splits words at = and :, and replaces only what follows them.
  for word in "${COMP_WORDS[@]:1:COMP_CWORD}"; do
    if [[ ${#words[@]} -gt 0 && ($word == [=:] || ${words[${#words[@]} - 1]} == *[=:]) ]]; then
      words[${#words[@]} - 1]+=$word
    else
      words+=("$word")
    fi
  done
  word=${words[${#words[@]} - 1]}
  kept=${word%"${word##*[=:]}"}
  COMPREPLY=()
  while IFS= read -r candidate; do
    # The name of an object may contain shell syntax.
    printf -v candidate %q "${candidate#"$kept"}"
    COMPREPLY+=("${candidate//\\,/,}")
  done < <(PROGRAM __complete "${words[@]}" 2>/dev/null </dev/null)
}
complete -o default -F _PROGRAM PROGRAM
