# Fish completion for PROGRAM. Without candidates, it completes file names.
function __PROGRAM_complete
    set -l current (commandline -ct)
    PROGRAM __complete (commandline -opc)[2..] "$current" 2>/dev/null </dev/null | string match -r '.+'
    or __fish_complete_path "$current"
end
complete -c PROGRAM -f -a '(__PROGRAM_complete)'
