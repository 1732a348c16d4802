# Completion for bash of understudy, understudy-monitor and understudy-node. Their -help has the flags.
_understudy() {
  COMPREPLY=()
  if [[ ${1##*/} == understudy && $COMP_CWORD == 1 && $2 != -* ]]; then # the action needs no dash
    COMPREPLY=($(compgen -W "$("$1" -help | sed -nE '/^options/q; s/^  -([a-z-]+)(, -([a-z-]+))?.*/\1 \3/p' | sort -u)" -- "$2"))
    return 0
  fi
  [[ $2 == -* ]] || return 0 # file names
  # Lines with a tab only explain. The command line mentions two flags of the monitor.
  COMPREPLY=($(compgen -W "$("$1" -help 2>&1 | sed '/\t/d; s/-peers that//; s/of -min-copies//' |
    grep -oE '(^|[ (])-[a-z][a-z-]*' | tr -d ' (' | sort -u)" -- "$2"))
}
complete -o default -F _understudy understudy understudy-monitor understudy-node
