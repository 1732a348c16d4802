# Completion for bash of understudy, understudy-monitor and understudy-node. Their help has the flags.
_understudy() {
  COMPREPLY=()
  local help=(-help)
  if [[ ${1##*/} == understudy ]]; then
    help=(help all)
    if [[ $2 != -* && ($COMP_CWORD == 1 || ($COMP_CWORD == 2 && $3 == help)) ]]; then # the action needs no dash
      COMPREPLY=($(compgen -W "help $("$1" help all | sed -nE '/^options/q; s/^  -([a-z-]+).*/\1/p')" -- "$2"))
      return 0
    fi
  fi
  [[ $2 == -* ]] || return 0 # file names
  # Lines with a tab only explain.
  COMPREPLY=($(compgen -W "$("$1" "${help[@]}" 2>&1 | sed '/\t/d' |
    grep -oE '(^|[ (])-[a-z][a-z-]*' | tr -d ' (' | sort -u)" -- "$2"))
}
complete -o default -F _understudy understudy understudy-monitor understudy-node
